"""Test harness for the coordinator's state machine, with simulated roles."""

from typing import Any

import msgspec

from cluster.config import Config, Layers, Transitions
from cluster.coordinator.machine import Coordinator
from cluster.coordinator.records import State
from cluster.coordinator.stored_state import Operation, StoredState, decode_operation, decode_state
from cluster.messages import (
    ACCESS_POINT,
    CONNECTION_POINT,
    MATCHER,
    OPERATOR,
    Abort,
    Answer,
    Begin,
    Commit,
    Died,
    Emptied,
    EpochDone,
    Event,
    Heartbeat,
    Install,
    Installed,
    Instruction,
    Join,
    Kill,
    Left,
    Message,
    MoveClients,
    OperatorRequest,
    Peer,
    Persist,
    Prepare,
    Prepared,
    Ready,
    Rebuild,
    Rebuilt,
    Received,
    Recover,
    Retire,
    Send,
    Settled,
    Spawn,
    Stop,
    Tick,
)
from cluster.view import KEY_GROUPS

START_MS = 1_000
ENTRIES, BYTES = 3, 100
"""The entry and byte counts that each simulated role reports as copied."""


def layers(matchers: int = 1, **others: int) -> Config:
    """Return a configuration with these layer sizes; other layers have one slice."""
    waves = Transitions(wave_bytes=1024)  # which is 1,024 key groups: see `Control.start`
    return Config(name="test", layers=Layers(matchers=matchers, **others), transitions=waves)


class Control:
    """A coordinator and the simulated roles that it has started, with each peer's incarnation.

    pending: requests that the roles have not answered yet, oldest first; silent: peers that never answer.
    gauges:  what each peer's heartbeats report.
    said:    all instructions emitted since the last call of `take`.
    """

    def __init__(
        self,
        config: Config,
        memory: StoredState | None = None,
        history: list[Operation] | None = None,
        *,
        can_share: bool = False,
    ) -> None:
        self.config, self.can_share = config, can_share
        self.machine = Coordinator(config, memory, history or [], now_ms=START_MS, can_share=can_share)
        self.running: dict[Peer, int] = {}
        self.pending: list[Send | Spawn] = []
        self.silent: set[Peer] = set()
        self.gauges: dict[Peer, dict[str, int]] = {}
        self.said: list[Instruction] = []
        self.now_ms = START_MS
        self._memory: bytes | None = None
        self._entries: dict[int, bytes] = {}
        self.start()

    def start(self) -> None:
        # Unless a test reports another size, the simulated matchers hold one byte in each key group.
        waves: Any = self.machine._steps._waves
        reported = waves.subscription_bytes
        waves.subscription_bytes = lambda: reported() or KEY_GROUPS
        self._sort(self.machine.start())
        self.feed(Tick(self.now_ms))

    def feed(self, event: Event) -> list[Instruction]:
        """Pass an event to the coordinator and return its instructions."""
        out = self.machine.handle(event)
        self._sort(out)
        return out

    def _sort(self, out: list[Instruction]) -> None:
        self.said += out
        for instruction in out:
            match instruction:
                case Spawn(peer, incarnation):
                    assert peer not in self.running, f"{peer} is started twice"
                    self.running[peer] = incarnation
                    self.pending.append(instruction)
                case Stop(peer, incarnation) | Kill(peer, incarnation):
                    if self.running.get(peer) == incarnation:
                        del self.running[peer]
                        self.pending = [one for one in self.pending if one.peer != peer]
                case Persist(memory, entry):
                    self._memory = memory
                    if entry is not None:
                        self._entries[entry[0]] = entry[1]
                case Send(peer) if peer.layer != OPERATOR:
                    assert peer in self.running, f"{peer} is told something and does not run"
                    self.pending.append(instruction)

    def take(self) -> list[Instruction]:
        """Return the instructions emitted since the last call."""
        said, self.said = self.said, []
        return said

    def sent(self, kind: type[Message]) -> list[Peer]:
        """Return the peers that were sent this type of message since the last `take`."""
        return [one.peer for one in self.said if isinstance(one, Send) and isinstance(one.message, kind)]

    def say(self, peer: Peer, message: Message) -> list[Instruction]:
        """Deliver a message from a role to the coordinator."""
        return self.feed(Received(peer, message))

    def join(self, peer: Peer) -> list[Instruction]:
        """Make a started role join the cluster."""
        address = f"door {peer.slot}" if peer.layer == CONNECTION_POINT else ""
        return self.say(peer, Join(self.running[peer], "host", 4000 + peer.slot, address, 99))

    def die(self, peer: Peer) -> list[Instruction]:
        """Report the death of a role's process to the coordinator."""
        return self.feed(Died(peer, self.running[peer], "killed"))

    def answer(self) -> bool:
        """Answer the pending requests of all roles that are not silent; return whether any was answered."""
        asked, self.pending = self.pending, []
        moved = False
        for one in asked:
            if one.peer in self.silent:
                self.pending.append(one)
                continue
            moved = True
            if isinstance(one, Spawn):
                self.join(one.peer)
                continue
            for message in self._answers(one.peer, one.message):
                if one.peer in self.running:
                    self.say(one.peer, message)
        return moved

    def _answers(self, peer: Peer, message: Message) -> list[Message]:
        transition = self.machine._shared.transition
        match message:
            case Install(epoch) | Recover(epoch):
                return [Installed(epoch)]
            case Rebuild(epoch):
                return [Rebuilt(epoch)]
            case Prepare(epoch):
                return [Prepared(epoch)]
            case Begin(epoch):
                if peer.layer == ACCESS_POINT:
                    # Each access point sends Mark to the matchers, which become ready after the last Mark.
                    assert transition is not None, "Begin without a transition"
                    if not any(isinstance(one, Send) and isinstance(one.message, Begin) for one in self.pending):
                        for matcher in [one for one in transition.peers if one.layer == MATCHER]:
                            if matcher not in self.silent:
                                self.say(matcher, Ready(epoch, ENTRIES, BYTES))
                    return []
                return [Ready(epoch, 0, 0)]
            case Commit(epoch):
                return [EpochDone(epoch)]
            case Retire(epoch):
                view = self.machine._shared.view
                assert view is not None, "Retire without a view"
                gone = view.member(peer) is None
                return [Settled(epoch), Left()] if gone else [Settled(epoch)]
            case Abort(epoch):
                return [Settled(epoch)]
            case MoveClients(_, number):
                return [Emptied(number)]
            case _:
                return []

    def settle(self) -> None:
        """Answer requests and advance time until the coordinator is idle. Silent roles still do not answer."""
        for _ in range(1000):
            if not self.answer():
                count = len(self.said)
                self.pass_ms(50)
                if len(self.said) == count and not self._due():
                    return
        raise AssertionError("it does not come to rest")

    def _due(self) -> bool:
        return any(one.peer not in self.silent for one in self.pending)

    def pass_ms(self, milliseconds: int, *, beating: bool = True) -> None:
        """Advance time in steps of 50 ms. Joined roles send heartbeats unless they are silent."""
        for _ in range(0, milliseconds, 50):
            self.now_ms += 50
            if beating:
                for peer in [one for one in self.running if one not in self.silent]:
                    self.machine.handle(Received(peer, Heartbeat(self.gauges.get(peer, {}))))
            self.feed(Tick(self.now_ms))

    def serve(self) -> Control:
        """Bring the cluster up."""
        self.settle()
        assert self.machine.state is State.SERVING
        self.take()
        return self

    def ask(self, command: str, **arguments: Any) -> Any:
        """Send an admin request and return the response document. Raise AssertionError if it is rejected."""
        answer = self.raw(command, msgspec.json.encode(arguments))
        assert not answer.error, answer.error
        return msgspec.json.decode(answer.document)

    def refused(self, command: str, **arguments: Any) -> str:
        """Send an admin request that must be rejected, and return the reason."""
        answer = self.raw(command, msgspec.json.encode(arguments))
        assert answer.document == b""
        return answer.error

    def raw(self, command: str, arguments: bytes) -> Answer:
        """Send an admin request whose arguments are raw bytes."""
        operator = Peer(OPERATOR, 0)
        out = self.feed(Received(operator, OperatorRequest(command, arguments)))
        (answer,) = [one.message for one in out if isinstance(one, Send) and one.peer == operator]
        assert isinstance(answer, Answer)
        return answer

    def operation(self) -> Any:
        """Return the newest operation of the history."""
        return self.ask("transitions")["operations"][-1]

    def slots(self, layer: str = MATCHER) -> list[int]:
        """Return the layer's slots in the current view."""
        assert self.machine._shared.view is not None, "no view"
        return list(self.machine._shared.view.slots(layer))

    def restart(self, *, cold: bool = False, awaits_users: bool = False) -> Control:
        """Crash the coordinator and return a harness for its next incarnation. The roles must then rejoin.

        With `cold`, the roles crash too.
        """
        assert self._memory is not None, "nothing is on disk"
        history = [decode_operation(self._entries[number]) for number in sorted(self._entries)]
        again = Control.__new__(Control)
        again.config, again.can_share, again.gauges = self.config, self.can_share, self.gauges
        again.machine = Coordinator(
            self.config,
            decode_state(self._memory),
            history,
            now_ms=self.now_ms,
            cold=cold,
            awaits_users=awaits_users,
            can_share=self.can_share,
        )
        again.running = {} if cold else dict(self.running)
        again.pending = []
        again.silent = set()
        again.said = []
        again.now_ms = self.now_ms
        again._memory = self._memory
        again._entries = dict(self._entries)
        again._sort(again.machine.start())
        return again

    def rejoin(self) -> None:
        """Make all roles join again."""
        for peer in sorted(self.running):
            if peer in self.running:
                self.join(peer)
