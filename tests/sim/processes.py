"""Runs in which slices share a process: the load rises and falls, so that the cluster splits and merges.

A process crashes or is killed with all its slices, and the slices of one process pass messages by reference. While a
split, a merge or a recovery runs, a process or the coordinator may crash after any step of the coordinator.
"""

from collections import Counter
from collections.abc import Callable

import msgspec

from cluster.config import Config, Layers, ProcessSettings
from cluster.coordinator.operations import MERGE, SPLIT
from cluster.coordinator.records import State
from cluster.coordinator.target import PLURALS
from cluster.messages import (
    COORDINATOR_PEER,
    DATA_LAYERS,
    Instruction,
    Kill,
    Peer,
    Report,
    Send,
    Spawn,
    SpawnFailed,
    Stop,
)
from tests.sim.client import require
from tests.sim.references import CheckedAssembly
from tests.sim.scaling import Scaling
from tests.sim.world import TICK_MS, Lane, World
from tests.support.cluster.clocks import origins

Slice = tuple[Peer, int]
STEP_CRASHES = 0.015
"""The chance of each kind of crash after a step of the coordinator. A split or merge has about fifteen steps."""


class SharingAssembly(CheckedAssembly):
    """An assembly whose supervisor obeys `Spawn.process`, and checks the coordinator's use of it."""

    def __init__(self, *arguments, **options) -> None:
        self.hosts: dict[Slice, str] = {}
        """The process of each slice that was ever started."""
        self._live: set[Slice] = set()  # running or starting
        self._crashed: set[str] = set()
        self._ended: set[str] = set()  # by the coordinator
        self._useful_us: Counter[Peer] = Counter()
        self._workers_asked: dict[int, int | None] = {}  # by operation
        super().__init__(*arguments, can_share=True, **options)

    def request(self, request):
        answer = super().request(request)
        if getattr(request, "command", "") == "scale" and answer is not None and not answer.error:
            number = msgspec.json.decode(answer.document)["operation"]
            self._workers_asked[number] = msgspec.json.decode(request.arguments).get("workers")
        return answer

    def process_of(self, peer: Peer) -> str:
        return self.hosts[peer, self.incarnations[peer]]

    def slices_in(self, process: str) -> list[Slice]:
        return sorted(one for one in self.incarnations.items() if self.hosts[one] == process)

    def lose(self, peer: Peer) -> list[Slice]:
        """Let no slice start in this slice's process any more. Return its slices, which the caller must crash."""
        self._crashed.add(self.process_of(peer))
        return self.slices_in(self.process_of(peer))

    def perform(self, peer: Peer, instruction: Instruction) -> None:
        match instruction:
            case Spawn(spawned, incarnation, _, _, process):
                require(process not in self._ended, f"{spawned} is to start in {process}, which has been ended")
                self.hosts[spawned, incarnation] = process or Spawn.own_process(incarnation)
                self._live.add((spawned, incarnation))
            case Stop(stopped, incarnation):
                self.forget(stopped, incarnation)
            case Kill(killed, incarnation):
                self._kill(self.hosts[killed, incarnation])
        super().perform(peer, instruction)

    def forget(self, peer: Peer, incarnation: int) -> None:
        """Record that a slice was stopped or has failed to start. A process ends with its last slice."""
        self._live.discard((peer, incarnation))
        process = self.hosts.get((peer, incarnation))
        if process is not None and all(self.hosts[one] != process for one in self._live):
            self._ended.add(process)

    def _kill(self, process: str) -> None:
        require(process not in self._ended, f"{process} is killed, and has already been ended")
        self._ended.add(process)
        for peer, incarnation in sorted(one for one in self._live if self.hosts[one] == process):
            record = self.coordinator._shared.records.get(peer)
            is_needed = record is not None and record.incarnation == incarnation and record.is_running
            require(not is_needed, f"{process} is killed, and {peer} in it does not count as dead")
            self._live.discard((peer, incarnation))
            self.stopper(peer, incarnation)

    def spawn(self, peer: Peer, incarnation: int) -> None:
        if self.hosts[peer, incarnation] in self._crashed:
            self.feed(COORDINATOR_PEER, SpawnFailed(peer, incarnation, "its process has ended"))
        else:
            super().spawn(peer, incarnation)

    def feed(self, peer, event) -> None:
        if type(event) is SpawnFailed:
            self.forget(event.peer, event.incarnation)
        super().feed(peer, event)

    @property
    def is_shared(self) -> bool:
        return len(set(map(self.process_of, self.roles))) < len(self.roles)

    def report(self, now_ms: int, used_us: int) -> None:
        """Let each process be busy for this much more time, which its slices report in equal parts."""
        slices = Counter(map(self.process_of, self.roles))
        for peer in self.roles:
            self._useful_us[peer] += used_us // slices[self.process_of(peer)]
            report = Report(now_ms, {"useful_us": self._useful_us[peer]}, {}, [], None, [], (0, 4))
            self.perform(peer, Send(COORDINATOR_PEER, report))

    def check_placement(self) -> None:
        """Check that the coordinator knows where each slice runs, and that the last split or merge had its effect."""
        shared, last = self.coordinator._shared, self.coordinator._operations.history[-1:]
        if not self.coordinator.calm or shared.stored.leaving:
            return
        processes = {one.peer: self.hosts[one.peer, one.incarnation] for one in shared.current_view.members}
        for member in shared.current_view.members:
            known = {shared.records[member.peer].process, shared.stored.processes.get(member.incarnation, "")}
            known, real = {name or Spawn.own_process(member.incarnation) for name in known}, processes[member.peer]
            require(known == {real}, f"{member.peer} runs in {real!r}, and the coordinator has {known}")
        done = last[0].placement if last and last[0].state == "done" else None
        count = len(set(processes.values()))
        if done == MERGE or self._config.processes.placement == "shared":
            require(count == 1, f"the slices should share one process: {processes}")
        require(done != SPLIT or count == len(processes), f"slices share a process after a split: {processes}")
        if last and last[0].state == "done" and (workers := self._workers_asked.get(last[0].number)):
            layers = {tuple(processes[peer] for peer in shared.current_view.peers(layer)) for layer in DATA_LAYERS}
            require(len(layers) == 1 and count == workers, f"expected {workers} workers in one order: {processes}")


class ProcessScaling(Scaling):
    """Crashes whole processes. `crashed_at` records the (victim, operation, phase) of each crash."""

    def __init__(self, world: ProcessWorld) -> None:
        super().__init__(world)
        self.crashed_at: set[tuple[str, str | None, str]] = set()

    def scale(self) -> None:
        rng, has_workers = self._rng, self._world.plan.workers
        if has_workers and self._world.assembly.coordinator._operations.running and rng.random() < 0.7:
            return  # or few operations would end
        if has_workers and rng.random() < 0.6:
            self._request("scale", {"workers": rng.randint(1, 3), "strategy": rng.choice(("waves", "all_at_once"))})
        elif has_workers and rng.random() < 0.5:
            self._request("scale", {"replace": [[rng.choice(DATA_LAYERS), rng.randrange(3)]]})
        elif has_workers or rng.random() < 0.5:
            super().scale()
        else:
            self._request("scale", dict.fromkeys(PLURALS, 1))  # only this allows a merge

    def _note_crash(self, victim: str) -> None:
        coordinator = self._world.assembly.coordinator
        shared, operation = coordinator._shared, coordinator._operations.present
        change = shared.recovery or shared.transition
        if change is not None or coordinator._operations.running:
            kind = "recovery" if shared.recovery is not None else operation and operation.placement
            self.crashed_at.add((victim, kind, "STARTING" if change is None else change.phase.name))

    def _crash(self, peer: Peer, kept: Callable[[int], int]) -> None:
        assembly = self._world.assembly
        slices = assembly.lose(peer)  # type: ignore[attr-defined]
        if len(slices) > 1:
            self._note_crash("process")
            self.deaths += 1  # a newcomer takes members with it
            if (peer, assembly.incarnations[peer]) in self.news:
                self.news += [one for one in slices if one[0] != peer]
        for one, incarnation in slices:
            if assembly.incarnations.get(one) == incarnation:  # the coordinator may have reacted to the first
                super()._crash(one, kept)

    def _restart(self) -> None:
        self._note_crash("coordinator")
        for one in self.starting:
            self._world.assembly.forget(*one)  # type: ignore[attr-defined]
        super()._restart()

    def _instruct(self, peer: Peer, instructions: list[Instruction]) -> list[Instruction]:
        world = self._world
        coordinator = world.assembly.coordinator
        is_step = peer == COORDINATOR_PEER and instructions and not coordinator.calm and not self._is_coordinator_dead
        if is_step and coordinator.state is State.SERVING and not world.healing:
            if self._rng.random() < STEP_CRASHES * world.plan.crashes:
                self._trouble()
                self._crash_armed = True
            elif self._rng.random() < STEP_CRASHES * world.plan.deaths:
                world.after_this(self.crash_member)
        return super()._instruct(peer, instructions)


class ProcessWorld(World):
    """A cluster that starts in one process, under a load that keeps asking for the other placement."""

    assembly: SharingAssembly
    _is_busy = False
    _reported_ms = 0

    def _assemble(self) -> None:
        config = self.plan.config
        self.assembly = SharingAssembly(
            config,
            self._client_output,
            lambda: 1000 * self.now_ms,
            now_ms=lambda: self.now_ms,
            origin_ms=origins(self.rng),
        )
        self.scaling = ProcessScaling(self)

    def _configure(self, config: Config) -> Config:
        # With the smaller `wave_bytes`, a split or merge takes several waves, and can be aborted between two of them.
        transitions = msgspec.structs.replace(config.transitions, wave_bytes=self.rng.choice((20, 1 << 20, 1 << 20)))
        if self.rng.random() < 0.85:  # the short timeouts would abort every split, and leave nothing to merge
            transitions = msgspec.structs.replace(transitions, start_timeout_ms=5_000, prepare_timeout_ms=30_000)
        processes = ProcessSettings(placement=self.plan.placement, split_after_s=0.005, merge_after_s=0.01)
        layers = Layers() if self.plan.placement == "auto" else config.layers
        return msgspec.structs.replace(config, layers=layers, processes=processes, transitions=transitions)

    def _is_direct(self, lane: Lane) -> bool:
        assembly = self.assembly
        return all(peer in assembly.roles for peer in lane) and len(set(map(assembly.process_of, lane))) == 1

    def _tick(self) -> None:
        super()._tick()
        self.assembly.check_placement()
        if self.healing or self.plan.placement != "auto":
            return
        if self.rng.random() < 0.8:
            self._is_busy = self.assembly.is_shared
        passed_ms, self._reported_ms = min(self.now_ms - self._reported_ms, 2 * TICK_MS), self.now_ms
        self.assembly.report(self.now_ms, passed_ms * (1000 if self._is_busy else 20))
