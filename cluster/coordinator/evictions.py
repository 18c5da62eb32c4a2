"""Treats a machine that is alive but cannot work as lost, and keeps slices off it until it works again.

A *path* leads from a machine to a *target*: another machine, the store or the object storage. Slices report the paths
that they wait for in their heartbeats. The shell then checks each such target from the other machines. A machine that
has waited `machine_lost_ms` for a target that another machine reaches is evicted, if its slices fit elsewhere. A fault
that all machines share therefore evicts nobody. Of two machines that cannot reach each other, one is evicted.

    in service   not in `StoredState.excluded`
    evicted      excluded, and still has slices; they are replaced once its connection points have replied to Evict
    excluded     has no slices, and the shell checks its broken paths
    probation    excluded, but the checks pass; it is in service again when they have passed for its hold time

The hold time doubles with each exclusion, so a flapping link causes only a few recoveries. An exclusion also ends when
the other end of the path is lost (`nodes.py`), or when a recovery needs the machine (`placement.py`).

A machine that cannot reach the coordinator is silent, and loses its slices like a dead one. It is excluded too if its
standby coordinator still writes to the store, or if it has been lost before. If both standbys are cut off in that way,
the coordinator excludes its own machine instead, and hands over.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from cluster.coordinator.nodes import Machine
from cluster.coordinator.records import LATE_MS, STALL_MS, SliceRecord, State
from cluster.coordinator.recoveries import Recoveries
from cluster.coordinator.shared import SharedState
from cluster.coordinator.steps import Steps
from cluster.health.paths import EVICTED_GAUGE, LANE_DOWN_GAUGE, OBJECTS, SERVICES, PathFacts, exclusion_finding
from cluster.health.verdict import WAIT_GAUGE, Fault
from cluster.messages import CONNECTION_POINT, Evict, Log, PathChecked, Peer, Send

CHECK_MS = 100
FORGET_MS = 15_000
"""The waits for one path add up unless they are this far apart, so that a link which works now and then counts too."""
HOLD_MS, HOLD_MS_MAX = 10_000, 600_000
MEMORY_MS = 3_600_000
"""A machine that has been in service for this long starts with the shortest hold time again."""
WITNESSES = 2
"""The number of other machines from which a target is checked."""


class Path(NamedTuple):
    node: str
    target: str  # another Ray node id, or a key of SERVICES


@dataclass(slots=True)
class _Wait:
    began_ms: int
    seen_ms: int = 0
    is_down: bool = False  # whether a lane is down, and not only slow
    counted_ms: int = 0
    """The part of the wait in which another machine reached the target."""


class Evictions:
    """Excludes and readmits machines, and replaces the slices of those that it has excluded."""

    def __init__(self, shared: SharedState, heartbeat_ms: int, steps: Steps, recoveries: Recoveries) -> None:
        self._late_ms = max(LATE_MS, 2 * heartbeat_ms)
        self._shared = shared
        self._machines = shared.machines
        self._steps = steps
        self._recoveries = recoveries
        self._now_ms = shared.now_ms
        self._waits: dict[Path, _Wait] = {}
        self._passed_ms: dict[Path, int] = {}
        self._latest: dict[Path, PathChecked] = {}
        self.checks: set[Path] = set()
        """The paths that the shell should check again and again, and report as PathChecked."""

    def checked(self, event: PathChecked) -> None:
        self._latest[path := Path(event.node, event.target)] = event
        if not event.error:
            self._passed_ms[path] = self._shared.now_ms

    def _works(self, path: Path) -> bool:
        return path in self._passed_ms and self._now_ms - self._passed_ms[path] < self._machines.lost_ms

    def tick(self) -> None:
        shared = self._shared
        if (elapsed_ms := shared.now_ms - self._now_ms) < CHECK_MS or not self._machines.known:
            return
        self._now_ms, self.checks = shared.now_ms, set()
        self._watch_excluded()
        self._exclude_cut_off()
        counting = self._count_waits(min(elapsed_ms, CHECK_MS + STALL_MS))
        if (machine := self._choose(counting)) is not None:
            self._exclude(machine, [path.target for path in counting if path.node == machine.id])
        if shared.state is State.SERVING:
            self._replace_slices()
        self._passed_ms = {path: at_ms for path, at_ms in self._passed_ms.items() if self._works(path)}
        self._latest = {path: one for path, one in self._latest.items() if path in self.checks or path in self._waits}

    # Which machine goes

    def _is_prompt(self, record: SliceRecord) -> bool:
        """Return whether a slice would complete a lane's handshake. The lanes of a dead or busy one prove nothing."""
        is_late = self._now_ms - record.heard_ms >= self._late_ms
        return record.has_joined and record.connected and not is_late and not record.is_busy

    def _lanes(self, gauge: str, least: int) -> Iterator[Path]:
        """Yield the paths of the lanes whose gauge is at least this high. A lane is a wait of both its machines."""
        records = self._shared.records
        for record in records.values():
            if gauge not in record.counters or not self._is_prompt(record):
                continue
            for key in [key for key, value in record.counters.items() if key.startswith(gauge) and value >= least]:
                match key.split(":"):
                    case [_, layer, slot, incarnation] if other := records.get(Peer(layer, int(slot))):
                        if other.incarnation == int(incarnation) and self._is_prompt(other):
                            yield from (Path(record.node, other.node), Path(other.node, record.node))

    def _reported(self) -> dict[Path, bool]:
        """Return the paths for which slices wait, each with whether a lane is down. Other waits need a failed check."""
        machines, local = self._machines, self._machines.local
        paths = list(self._lanes(WAIT_GAUGE, machines.lost_ms))  # a path that drops large packets lets lanes connect
        for record in self._shared.records.values():
            paths += [Path(record.node, name) for name, one in SERVICES.items() if record.counters.get(one.gauge)]
        for one in machines.known.values():
            # Its slices have fallen silent or failed to join, perhaps because they cannot reach the coordinator's port.
            if local is not None and one.suspect_until_ms > self._now_ms and not machines.is_quiet(one):
                paths += [Path(one.id, local.id), Path(local.id, one.id)]
        return dict.fromkeys(paths, False) | dict.fromkeys(self._lanes(LANE_DOWN_GAUGE, 1), True)

    def _count_waits(self, elapsed_ms: int) -> list[Path]:
        """Advance the waits, and return the paths whose target another machine reaches."""
        now_ms, counting = self._now_ms, []
        self._waits = {path: wait for path, wait in self._waits.items() if now_ms - wait.seen_ms < FORGET_MS}
        if not (reported := self._reported()):
            return []
        nodes = [one.id for one in self._machines.workers() if not self._machines.is_down(one.id)]
        nodes.sort(key={path.node for path in reported}.__contains__)  # those that do not wait are better witnesses
        for path, is_down in sorted(reported.items()):
            if path.node not in nodes or path.target == path.node or path.target not in (*nodes, *SERVICES):
                continue
            witnesses = [Path(node, path.target) for node in nodes if node not in path][:WITNESSES]
            self.checks.update([path, *witnesses])
            wait = self._waits.setdefault(path, _Wait(now_ms))
            wait.seen_ms, wait.is_down = now_ms, is_down
            if (self._works(path) and not is_down) or (path.target in SERVICES and not witnesses):
                wait.counted_ms = 0  # a target that is slow or full would make the slices wait on any machine
            elif not witnesses or any(map(self._works, witnesses)):
                # After a repair, TCP may pause for seconds before it dials a lane again.
                wait.counted_ms += elapsed_ms // 2 if self._works(path) else elapsed_ms
                counting.append(path)
        return counting

    def _choose(self, counting: list[Path]) -> Machine | None:
        """Return the machine to evict: of the ends of an overdue path, the one whose loss costs least."""
        machines, broken = self._machines, Counter(path.node for path in counting)

        def cost(machine: Machine) -> tuple[int, bool, bool, int, str]:
            is_needed = not machines.is_draining(machine)
            return -broken[machine.id], is_needed, machine.node.is_local, self._processes_on(machine), machine.id

        overdue = list(filter(self._is_overdue, counting))
        ends = {*overdue, *(Path(target, node) for node, target in overdue)}.intersection(counting)
        return min((machines.known[path.node] for path in ends if self._fits_elsewhere(path)), key=cost, default=None)

    def _is_broken(self, path: Path) -> bool:
        latest, wait = self._latest.get(path), self._waits[path]
        return wait.is_down or bool(wait.counted_ms and latest is not None and latest.has_run and latest.error)

    def _is_overdue(self, path: Path) -> bool:
        return self._is_broken(path) and self._waits[path].counted_ms > self._machines.lost_ms

    def _processes_on(self, machine: Machine) -> int:
        shared = self._shared
        here = [(peer, record) for peer, record in shared.records.items() if record.node == machine.id]
        return len({record.process or peer for peer, record in here if shared.view is None or shared.in_view(peer)})

    def _fits_elsewhere(self, path: Path) -> bool:
        machines = self._machines
        others = [one for one in machines.workers() if one.id != path.node and not machines.is_down(one.id)]
        if path.target == OBJECTS:  # traffic still flows, so it must not come to depend on Ray's starting a process
            room = sum(one.spares for one in others)
        else:
            returning = [one for one in machines.workers() if machines.unreachable(one.id) == [path.node]]
            room = sum({one.id: max(one.free, 0) for one in others + returning + machines.in_reserve()}.values())
        return room >= self._processes_on(machines.known[path.node])

    def lost(self, machine: Machine) -> None:
        """Record that a silent machine loses its slices. If that is not the first time, it must prove its path."""
        local = self._machines.local
        if machine.hold_ms and local is not None and machine.id not in self._shared.stored.excluded:
            self._exclude(machine, [local.id])
        machine.hold_ms, machine.troubled_ms = machine.hold_ms or HOLD_MS // 2, self._shared.now_ms

    def _exclude_cut_off(self) -> None:
        machines, excluded = self._machines, self._shared.stored.excluded
        cut_off, local = [one for one in machines.workers() if machines.is_cut_off(one)], machines.local
        if not cut_off or local is None or machines.is_down(local.id):
            return
        # If the predecessor has excluded itself for the same reason, all links are cut, and a handover would not help.
        has_predecessor_left = any(
            local.id in excluded.get(one.id, ()) and len(excluded[one.id]) > 1 for one in cut_off
        )
        if len(cut_off) > 1 and not has_predecessor_left:
            for machine in cut_off:
                excluded.pop(machine.id, None)
            self._exclude(local, [machine.id for machine in cut_off])
        else:
            for machine in [one for one in cut_off if one.id not in excluded]:
                self._exclude(machine, [local.id])

    def _exclude(self, machine: Machine, targets: list[str]) -> None:
        shared = self._shared
        shared.stored.excluded[machine.id] = targets
        shared.persist()
        self._waits = {path: wait for path, wait in self._waits.items() if machine.id not in path}
        self._passed_ms = {path: at_ms for path, at_ms in self._passed_ms.items() if path.node != machine.id}
        machine.hold_ms, machine.works_since_ms = min(max(2 * machine.hold_ms, HOLD_MS), HOLD_MS_MAX), None
        shared.out.append(Log(exclusion_finding(self._facts(machine.id, targets), None).text))

    def _replace_slices(self) -> None:
        shared, machines = self._shared, self._machines
        # A fence never reopens after Evict, so those slices are replaced even if the exclusion has ended since.
        nodes = {record.node for record in shared.records.values() if EVICTED_GAUGE in record.counters}
        for node in sorted(nodes.union(filter(machines.unreachable, shared.stored.excluded))):
            here = {peer: one for peer, one in sorted(shared.records.items()) if one.node == node and one.has_joined}
            # A connection point without the store would not notice its replacement, and might go on acknowledging.
            points = [peer for peer in here if peer.layer == CONNECTION_POINT]
            if unfenced := [peer for peer in points if EVICTED_GAUGE not in here[peer].counters]:
                shared.out += [Send(peer, Evict()) for peer in unfenced]
                continue
            reason = f"{', '.join(map(str, here))} lost: {self._facts(node, machines.unreachable(node)).text}"
            if members := list(filter(shared.in_view, here)):
                self._recoveries.replace(members, reason)
            elif not shared.stored.target.peers.isdisjoint(here):
                self._steps.abort(reason)

    @property
    def must_hand_over(self) -> bool:
        """Whether the coordinator's machine is excluded, and the recovery has ended or may fail from there."""
        shared, local = self._shared, self._machines.local
        if local is None or shared.state is not State.SERVING or not self._machines.unreachable(local.id):
            return False
        can_recover = self._machines.usable() and SERVICES.keys() >= set(self._machines.unreachable(local.id))
        return not can_recover or (shared.recovery is None and not self._processes_on(local))

    # When it returns

    def _watch_excluded(self) -> None:
        shared, machines, now_ms = self._shared, self._machines, self._now_ms
        for node in list(shared.stored.excluded):
            machine, paths = machines.known.get(node), [Path(node, target) for target in machines.unreachable(node)]
            if machine is not None and paths:
                machine.troubled_ms = now_ms
                if not machine.is_silent and not machines.is_draining(machine):  # a drain must end every process
                    self.checks.update(paths)
                if not all(map(self._works, paths)):
                    machine.works_since_ms = None
                elif machine.works_since_ms is None:
                    machine.works_since_ms = now_ms
                if self._held_ms(machine) != 0:
                    continue
                shared.out.append(Log(f"{machine.address} is in service again"))
            del shared.stored.excluded[node]
            shared.persist()
        for machine in machines.known.values():
            if now_ms - machine.troubled_ms > MEMORY_MS:
                machine.hold_ms = 0

    def _held_ms(self, machine: Machine) -> int | None:
        """Return how much longer an excluded machine's checks must pass, or None if they do not pass."""
        if machine.works_since_ms is None:
            return None
        return max(machine.works_since_ms + max(machine.hold_ms, HOLD_MS) - self._now_ms, 0)

    # The status

    def _facts(self, node: str, targets: list[str]) -> PathFacts:
        name_of = self._machines.address_of
        results = filter(None, (self._latest.get(Path(node, target)) for target in targets))
        error = next((one.error for one in results if one.error), "")
        return PathFacts(name_of(node), list(map(name_of, targets)), error)

    def exclusions(self, *, are_faults: bool) -> list[Fault]:
        """Describe the excluded machines that need an operator, or else those on probation, drained or perhaps dead."""
        machines, findings = self._machines, []
        for one in machines.workers():
            is_drained, is_alive = machines.is_draining(one), not one.is_silent or machines.is_cut_off(one)
            is_fault = one.works_since_ms is None and is_alive and not is_drained
            if (targets := machines.unreachable(one.id)) and is_fault == are_faults:
                findings.append(
                    exclusion_finding(self._facts(one.id, targets), self._held_ms(one), is_drained=is_drained)
                )
        return findings

    def blockages(self, *, are_lasting: bool = False) -> list[Fault]:
        """Describe the paths for which slices have recently waited, or only those that an eviction has not ended."""
        faults, machines = {}, self._machines
        for path, wait in sorted(self._waits.items()):
            is_lasting = wait.seen_ms == self._now_ms and wait.seen_ms - wait.began_ms > 2 * machines.lost_ms
            if self._is_broken(path) and (is_lasting or not are_lasting):
                is_stuck = is_lasting and self._is_overdue(path) and not self._fits_elsewhere(path)
                faults[frozenset(path)] = self._facts(path.node, [path.target]).blockage(lacks_capacity=is_stuck)
        return list(faults.values())
