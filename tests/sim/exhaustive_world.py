"""The state graph of a small cluster: the moves possible in each state, and the states they lead to.

Each step loads a state into a real `Assembly`, runs one move and saves the new state. Matchers use a linear scan
instead of the compiled index, which cannot be copied; `properties/test_index.py` checks that the two agree.

A state covers all state machines, the lanes, the coordinator's disk, and the part of the clients' history that
determines what they may receive next.
"""

import struct
from collections import deque
from dataclasses import dataclass
from functools import lru_cache
from typing import Any
from unittest.mock import patch

import msgpack
import msgspec

from bench.common.scan import Scan
from cluster import parse
from cluster.access_point.machine import AccessPoint
from cluster.config import Config, Layers
from cluster.connection_point.machine import ConnectionPoint
from cluster.coordinator.machine import Coordinator
from cluster.coordinator.records import State
from cluster.coordinator.stored_state import encode_operation, encode_state
from cluster.exit_point.machine import ExitPoint
from cluster.matcher import machine as matcher
from cluster.matcher import pace
from cluster.matcher.machine import Matcher
from cluster.membership.member import SliceMember, make_machine
from cluster.messages import (
    ACCESS_POINT,
    CONNECTION_POINT,
    COORDINATOR_PEER,
    EXIT_POINT,
    ClientBytes,
    ClientConnected,
    ClientKey,
    Event,
    Instruction,
    OperatorRequest,
    Peer,
    Received,
    RoundEnded,
    Tick,
    client_key,
    subscription_id,
)
from cluster.testing import assembly
from cluster.testing.assembly import Assembly
from cluster.view import even_owners, key_group
from cluster.view.assignment import reassign
from cluster.wire import frames
from cluster.wire.codec import FrameReader, decode_server_frame, encode_frame
from tests.sim.client import require
from tests.sim.exhaustive_machines import Pool, SmallTable
from tests.support.cluster.contents import table_rows
from tests.support.cluster.crashes import crash_peer, restart_coordinator_of
from tests.support.cluster.views import exit_point_of

CP = Peer(CONNECTION_POINT, 0)
EAGER = (CONNECTION_POINT, ACCESS_POINT, EXIT_POINT)
"""Layers that receive RoundEnded immediately after buffering a message; see `exhaustive.py` for the reason."""

EVERYTHING = "exists id"
NOTHING = "missing id"
SUBSCRIBER, LEFT, RIGHT, IDLE = 0, 1, 2, 3
"""Client indexes. SUBSCRIBER and RIGHT share one access point, and LEFT uses the other."""

Facts = frozenset[tuple[Any, ...]]


@dataclass(frozen=True)
class Scope:
    """One model-checking scenario: a small cluster, a scaling target, and the clients' actions during scaling.

    what: A one-line description.
    target: The arguments of `scale`.
    change: The action on a subscription that moves: "subscribe", "unsubscribe", "replace", or "" for none.
    publish: The client index of each publication, in order.
    crash: The process that crashes once, at any step: "coordinator", "newcomer", or "" for none.
    access_point: The subscriber's access point. In the default schedule, access point 0 receives messages first.
    whole: Explore all schedules, with no bound on postponements.
    """

    what: str
    layers: Layers
    target: dict[str, int]
    change: str
    publish: tuple[int, ...]
    crash: str = ""
    access_point: int = 0
    whole: bool = False


@dataclass(frozen=True, eq=False)
class Move:
    """A transition of the state graph, interned. `kind` is deliver, drain, send, crash or cut."""

    kind: str
    sender: Peer | None = None
    receiver: Peer | None = None
    number: int = 0


class Handle:
    """Replaces a state machine in the assembly. It holds only a state id and delegates events to the pool."""

    def __init__(self, pool: Pool, number: int) -> None:
        self._pool = pool
        self.number = number

    def handle(self, event: Event) -> list[Instruction]:
        """Apply an event and return the resulting instructions."""
        self.number, instructions = self._pool.step(self.number, event)
        return instructions

    def start(self, nonce: str = "") -> list[Instruction]:
        """Start the coordinator and return its first instructions."""
        assert not nonce, "the explored cluster has no id"
        self.number, instructions = self._pool.step(self.number, None)
        return instructions


class Graph:
    """The state graph of one scope. It patches other modules, so call `close` or use it as a context manager."""

    def __init__(self, scope: Scope) -> None:
        self.scope = scope
        self.pool = Pool()
        self._facts: set[tuple[Any, ...]] = set()
        self._cut: int | None = None
        self._moves: dict[tuple[Any, ...], Move] = {}
        self._deliveries: dict[int, list[Move]] = {}  # cached by the id of the lanes' state
        self._drains: dict[int, list[Move]] = {}  # cached by the id of the roles' state
        self.story: list[str] | None = None  # step descriptions; None unless recording
        self._patches = [
            patch.multiple(pace, STEP_US=1, FILLING_STEPS=1),  # one subscription per step
            patch.multiple(matcher, Index=Scan, SubscriptionTable=SmallTable),
            patch.multiple(
                assembly, SliceMember=self._role, Coordinator=self._coordinator, make_machine=lambda *_: None
            ),
        ]
        for one in self._patches:
            one.start()
        try:
            self._begin()
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Graph:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Undo the patches to other modules."""
        for one in reversed(self._patches):
            one.stop()
        self._patches = []

    # Machines ----------------------------------------------------------------------------------------------------

    def _role(self, peer: Peer, join: Any, _: None, config: Config, *, now: Tick) -> Handle:
        key = peer, join.incarnation

        def make() -> SliceMember:
            return SliceMember(peer, join, make_machine(peer, join.incarnation, config), config, now=now)

        return Handle(self.pool, self.pool.root(key, make))

    def _coordinator(self, config: Config, *disk: Any, **_) -> Handle:
        if not disk or disk[0] is None:
            return Handle(self.pool, self.pool.root("coordinator", lambda: Coordinator(config, now_ms=0)))
        memory, history = encode_state(disk[0]), [encode_operation(one) for one in disk[1]]

        def make() -> Coordinator:
            again = assembly.CoordinatorDisk()
            again._memory, again._entries = memory, dict(enumerate(history))
            return Coordinator(config, *again.read(), now_ms=0)

        return Handle(self.pool, self.pool.root(("coordinator", memory, *history), make))

    def machine_of(self, peer: Peer) -> Any:
        """Return a role's state machine in the loaded state. The caller must not modify it."""
        role = self.pool.machine(self._assembly.roles[peer].number)  # type: ignore[attr-defined]
        assert isinstance(role, SliceMember), f"{peer} is no role"
        return role.machine

    def coordinator(self) -> Coordinator:
        """Return the coordinator in the loaded state, which the caller must not change."""
        machine = self.pool.machine(self._assembly.coordinator.number)  # type: ignore[attr-defined]
        assert isinstance(machine, Coordinator), "another machine"
        return machine

    # Setup

    def _begin(self) -> None:
        """Start the cluster, connect the clients and send the scaling request to the coordinator."""
        scope = self.scope
        self._config = Config(layers=scope.layers)
        self._assembly = Assembly(self._config, self._client_output)
        self._assembly.instruct = self._instruct
        self._settle()
        self._names = self._choose_names()
        self._sessions: dict[int, int]
        self._sessions = {}
        order = (SUBSCRIBER, LEFT, RIGHT) if not scope.access_point else (LEFT, SUBSCRIBER, IDLE, RIGHT)
        for client in order:
            self._assembly.feed(CP, ClientConnected(client))
            self._write(client, frames.Hello(frames.VERSION, self._names[client], client, 1024))
        self._settle()
        served = [self._sessions[client] & 1 for client in (SUBSCRIBER, LEFT, RIGHT)]
        assert served == [scope.access_point, 1 - scope.access_point, scope.access_point], "other access points"
        self._choose_subscriptions()
        for number in self._standing:
            self._write(SUBSCRIBER, frames.Subscribe(number, number, EVERYTHING, "block"))
        self._settle()
        self._facts.clear()
        target: dict[str, object] = {**scope.target, "strategy": "all_at_once"}
        answer = self._assembly.request(self.pool.canonical(OperatorRequest("scale", msgspec.json.encode(target))))  # type: ignore[arg-type]
        assert answer is not None, "no answer"
        assert not getattr(answer, "error", ""), answer
        self._unsent = [0] * len(self._names)  # frames sent so far, by client
        self._crashed = not scope.crash
        self._hurry()
        self.first = self._save()

    def _settle(self) -> None:
        assembly_ = self._assembly
        while assembly_.lanes or assembly_.touched:
            while assembly_.lanes:
                sender, receiver = next(iter(assembly_.lanes))
                self._assembly.deliver(sender, receiver)
            for peer in sorted(assembly_.touched):
                assembly_.drain(peer)

    def _choose_names(self) -> list[str]:
        """Return client ids such that LEFT's publications change their exit point, if any do, and RIGHT's do not."""
        before = range(self.scope.layers.exit_points)
        after = range(self.scope.target.get("exit_points", len(before)))
        moves = before != after
        names = [f"client-{number}" for number in range(64)]
        moving_ = [name for name in names if (exit_point_of(before, name) != exit_point_of(after, name)) is moves]
        staying = [name for name in names if exit_point_of(before, name) == exit_point_of(after, name)]
        left = moving_[0]
        return ["subscriber", left, next(name for name in staying if name != left), "idle"]

    def _choose_subscriptions(self) -> None:
        """Choose subscription numbers: one to change, and one for each pair of old and new owning matcher."""
        slots = range(self.scope.layers.matchers)
        before = even_owners(list(slots))
        after = reassign(before, list(range(self.scope.target.get("matchers", len(slots)))))
        now, then = struct.unpack("<4096H", before), struct.unpack("<4096H", after)
        self._key: ClientKey = client_key(CP.slot, self._sessions[SUBSCRIBER])
        pairs: dict[tuple[int, int], list[int]] = {}
        for number in range(400):
            group = key_group(subscription_id(self._key, number))
            pairs.setdefault((now[group], then[group]), []).append(number)
        moves = sorted(pair for pair in pairs if pair[0] != pair[1])
        chosen = [numbers.pop(0) for _, numbers in sorted(pairs.items())]
        self._changed = pairs[moves[0] if moves else min(pairs)].pop(0)
        self._standing = sorted(chosen)
        if self.scope.change in ("unsubscribe", "replace"):
            self._standing.append(self._changed)

    # Clients -----------------------------------------------------------------------------------------------------

    def _write(self, client: int, frame: frames.Frame) -> None:
        self._assembly.feed(CP, ClientBytes(client, encode_frame(frame), 0))

    def _requests(self, client: int) -> int:
        """Return how many frames a client sends during the whole run."""
        if client == SUBSCRIBER:
            return int(bool(self.scope.change))
        return self.scope.publish.count(client)

    def _send(self, client: int) -> None:
        """Have a client send its next frame."""
        self._unsent[client] += 1
        if client == SUBSCRIBER:
            self._facts.add(("changing",))
            request: frames.Frame
            if self.scope.change == "unsubscribe":
                request = frames.Unsubscribe(1000, self._changed)
            else:
                text = EVERYTHING if self.scope.change == "subscribe" else NOTHING
                request = frames.Subscribe(1000, self._changed, text, "block")
            self._write(client, request)
            return
        sequence = self._unsent[client]
        if ("changed",) in self._facts:
            self._facts.add(("behind", client, sequence))
        self._facts.add(("sent", client, sequence))
        packed = msgpack.packb({"id": 10 * client + sequence})
        self._write(
            client, frames.Publish(sequence, frames.ACKNOWLEDGE_MATCHED, struct.pack("<I", len(packed)), packed)
        )

    def _client_output(self, peer: Peer, client: int, data: bytes | None) -> None:
        require(data is not None, f"{peer} closes the connection of {client}")
        assert data is not None, "for the type checker"
        for frame in _frames(data):
            match frame:
                case frames.Welcome():
                    self._sessions[client] = frame.session
                case frames.Done(request):
                    if request == 1000:
                        self._facts.add(("changed",))
                case frames.Acknowledged(upto):
                    self._acknowledged(client, upto, frame.rejected)
                case frames.Notify():
                    require(client == SUBSCRIBER, f"client {client} is notified and never subscribed")
                    for publisher, sequence, numbers in _notifications(frame):
                        self._notified(self._names.index(publisher), sequence, numbers)
                case _:
                    require(False, f"client {client} is told {frame}")

    def _possible(self, client: int, sequence: int) -> set[bool]:
        """Return the currently legal answers to whether the changing subscription matches this publication."""
        before, after = {"subscribe": (False, True), "": (False, False)}.get(self.scope.change, (True, False))
        possible = set()
        if ("behind", client, sequence) not in self._facts:
            possible.add(before)
        if ("changing",) in self._facts and ("before", client, sequence) not in self._facts:
            possible.add(after)
        return possible

    def _notified(self, client: int, sequence: int, numbers: tuple[int, ...]) -> None:
        name = f"{self._names[client]}'s {sequence}"
        require(("sent", client, sequence) in self._facts, f"{name} is delivered and was never sent")
        got = {fact[2] for fact in self._facts if fact[:2] == ("got", client)}
        require(sequence not in got, f"{name} comes twice")
        require(sequence > max(got, default=0), f"{name} comes after {max(got, default=0)}")
        missing = set(self._standing) - {self._changed} - set(numbers)
        require(not missing, f"{name} comes for {numbers}, {sorted(missing)} are missing")
        require(len(numbers) == len(set(numbers)), f"{name} comes for {numbers}")
        strange = set(numbers) - set(self._standing) - {self._changed}
        require(not strange, f"{name} comes for {sorted(strange)}, which were not opened")
        matched = self._changed in numbers
        possible = self._possible(client, sequence)
        require(matched in possible, f"{name} {'comes' if matched else 'does not come'} for {self._changed}")
        self._facts.add(("got", client, sequence))

    def _acknowledged(self, client: int, upto: int, rejected: list[tuple[int, str]]) -> None:
        require(not rejected, f"{rejected} are rejected")
        for sequence in range(1, upto + 1):
            require(
                ("got", client, sequence) in self._facts,
                f"{self._names[client]}'s {sequence} is acknowledged, and the subscriber has not been handed it",
            )
            if ("acknowledged", client, sequence) not in self._facts:
                self._facts.add(("acknowledged", client, sequence))
                if ("changing",) not in self._facts:
                    self._facts.add(("before", client, sequence))

    # States ------------------------------------------------------------------------------------------------------

    def _save(self) -> tuple[int, ...]:
        assembly_ = self._assembly
        intern, number_of = self.pool.intern, self.pool.message_number
        lanes = tuple(
            (sender, receiver, *map(number_of, messages))
            for (sender, receiver), messages in sorted(assembly_.lanes.items(), key=lambda item: item[0])
        )
        roles = tuple(
            (peer, assembly_.incarnations[peer], role.number)  # type: ignore[attr-defined]
            for peer, role in sorted(assembly_.roles.items())
        )
        linked = tuple(sorted(assembly_._linked.items()))
        flags = tuple(map(frozenset, (assembly_.serving, assembly_._flushing, assembly_._gone)))
        disk = assembly_.disk._memory, tuple(sorted(assembly_.disk._entries.items()))
        return (
            assembly_.coordinator.number,  # type: ignore[attr-defined]
            intern(lanes),
            intern(roles),
            intern((linked, flags)),
            intern(disk),
            intern((frozenset(self._facts), tuple(self._unsent), self._crashed)),
        )

    def load(self, state: tuple[int, ...]) -> None:
        """Restore the assembly and the clients to a saved state."""
        assembly_, pool = self._assembly, self.pool
        coordinator, lanes, roles, links, disk, clients = state
        assembly_.coordinator = Handle(pool, coordinator)  # type: ignore[assignment]
        message = pool.message
        assembly_.lanes = {(lane[0], lane[1]): deque(map(message, lane[2:])) for lane in pool.things[lanes]}
        assembly_.roles = {peer: Handle(pool, number) for peer, _, number in pool.things[roles]}  # type: ignore[misc]
        assembly_.incarnations = {peer: incarnation for peer, incarnation, _ in pool.things[roles]}
        linked, (serving, flushing, gone) = pool.things[links]
        assembly_._linked = dict(linked)
        assembly_.serving, assembly_._flushing, assembly_._gone = set(serving), set(flushing), set(gone)
        assembly_.touched, assembly_._again = set(), set()
        assembly_.disk._memory, entries = pool.things[disk]
        assembly_.disk._entries = dict(entries)
        facts, unsent, self._crashed = pool.things[clients]
        self._facts, self._unsent = set(facts), list(unsent)

    # Moves -------------------------------------------------------------------------------------------------------

    def _move(self, kind: str, sender: Peer | None = None, receiver: Peer | None = None, number: int = 0) -> Move:
        key = kind, sender, receiver, number
        move = self._moves.get(key)
        if move is None:
            move = self._moves[key] = Move(kind, sender, receiver, number)
        return move

    def moves(self, state: tuple[int, ...]) -> list[Move]:
        """Return a new list of the moves possible in a state, with the default move first."""
        lanes = self._deliveries.get(state[1])
        if lanes is None:
            pairs = [(lane[0], lane[1]) for lane in self.pool.things[state[1]]]
            pairs.sort(key=lambda pair: (pair[1] != COORDINATOR_PEER, pair[0] == COORDINATOR_PEER, pair))
            lanes = self._deliveries[state[1]] = [self._move("deliver", *pair) for pair in pairs]
        if lanes and lanes[0].receiver == COORDINATOR_PEER:
            return [lanes[0], *self._crashes(state, lanes[0])]  # only if it is due to crash; see `_hurry`
        drains = self._drains.get(state[2])
        if drains is None:
            busy = [peer for peer, _, number in self.pool.things[state[2]] if self._busy(number)]
            drains = self._drains[state[2]] = [self._move("drain", None, peer) for peer in busy]
        data = [move for move in lanes if move.sender != COORDINATOR_PEER]
        moves = data + drains + lanes[len(data) :]
        unsent = self.pool.things[state[5]][1]
        moves += [self._move("send", None, None, one) for one, sent in enumerate(unsent) if sent < self._requests(one)]
        return moves + self._crashes(state, None) if self.scope.crash else moves

    def _busy(self, number: int) -> bool:
        """Return whether RoundEnded would have an effect in this state of a role."""
        after, instructions = self.pool.step(number, RoundEnded())
        return after != number or bool(instructions)

    @property
    def postponed(self) -> list[Move]:
        """The initially postponed moves: the clients' sends, which may happen at any step."""
        return [self._move("send", None, None, one) for one in range(len(self._names)) if self._requests(one)]

    def _crashes(self, state: tuple[int, ...], urgent: Move | None) -> list[Move]:
        """Return the crashes possible in a state. `urgent` is the pending delivery to the coordinator, if any."""
        crash = self.scope.crash
        if self.pool.things[state[5]][2]:
            return []
        machine = self.pool.machine(state[0])
        assert isinstance(machine, Coordinator), "another machine"
        if machine.state is not State.SERVING:
            return []
        if crash == "coordinator":
            if urgent is None:
                return [self._move("crash", None, COORDINATOR_PEER)]
            assert urgent.sender is not None, "from nobody"
            return [self._move("cut", urgent.sender, None, kept) for kept in range(self._acts(state, urgent))]
        decided = machine._shared.transition is not None and machine._shared.transition.decided
        view = machine._shared.view
        assert view is not None, "no view"
        roles = [peer for peer, _, _ in self.pool.things[state[2]]]
        newcomers = [peer for peer in roles if view.member(peer) is None]
        leaving = {member.peer for member in machine._shared.stored.leaving}
        if decided or urgent is not None:
            return []
        return [self._move("crash", None, peer) for peer in newcomers if peer not in leaving]

    def _acts(self, state: tuple[int, ...], urgent: Move) -> int:
        """Return how many instructions the coordinator gives in answer to this message."""
        lane = next(
            lane for lane in self.pool.things[state[1]] if lane[0] == urgent.sender and lane[1] == urgent.receiver
        )
        _, instructions = self.pool.step(state[0], Received(lane[0], self.pool.message(lane[2])))
        return len(instructions)

    def after(self, state: tuple[int, ...], move: Move) -> tuple[int, ...]:
        """Return the state after `move` and all the immediate events that follow it. Exceptions from state machines and
        checks propagate.
        """
        self.load(state)
        self._cut = None
        match move:
            case Move("deliver", Peer() as sender, Peer() as receiver):
                self._deliver(sender, receiver)
            case Move("drain", _, Peer() as peer):
                self._tell(f"{peer} goes on by itself")
                self._assembly.feed(peer, RoundEnded())
            case Move("send", number=client):
                what = f"{self.scope.change}s {self._changed}" if client == SUBSCRIBER else "publishes"
                self._tell(f"{self._names[client]} {what}")
                self._send(client)
            case Move("cut", Peer() as sender, number=kept):
                self._cut = kept
                self._deliver(sender, COORDINATOR_PEER)
                self._cut = None
                self._crashed = True
                self._tell(f"{COORDINATOR_PEER} dies after {kept} instructions")
                restart_coordinator_of(self._assembly)
            case Move("crash", _, Peer() as peer):
                self._crashed = True
                self._tell(f"{peer} dies")
                if peer == COORDINATOR_PEER:
                    restart_coordinator_of(self._assembly)
                else:
                    crash_peer(self._assembly, peer)
            case _:
                raise AssertionError(f"no such move: {move}")
        self._hurry()
        return self._save()

    def _deliver(self, sender: Peer, receiver: Peer) -> None:
        if self.story is not None:
            self._tell(f"{sender} -> {receiver}: {shown(self._assembly.lanes[sender, receiver][0])}")
        self._assembly.deliver(sender, receiver)

    def _tell(self, text: str) -> None:
        if self.story is not None:
            self.story.append(text)

    def _hurry(self) -> None:
        """Run all events that are never postponed, except deliveries to a coordinator that is due to crash."""
        assembly_ = self._assembly
        patient = self.scope.crash == "coordinator" and not self._crashed
        while True:
            answer = next((lane for lane in sorted(assembly_.lanes) if lane[1] == COORDINATOR_PEER), None)
            if answer is not None and patient:
                return
            if answer is not None:
                self._deliver(*answer)
                continue
            for peer, role in sorted(assembly_.roles.items()):
                if peer.layer in EAGER and self._busy(role.number):  # type: ignore[attr-defined]
                    assembly_.feed(peer, RoundEnded())
                    break
            else:
                return

    def _instruct(self, peer: Peer, instructions: list[Instruction]) -> list[Instruction]:
        if peer != COORDINATOR_PEER or self._cut is None:
            return instructions
        kept, self._cut = self._cut, 0
        return instructions[:kept]

    def named(self, move: Move) -> str:
        """Return a description of a postponed move."""
        match move.kind:
            case "drain":
                return f"{move.receiver}'s own work"
            case "send":
                return self._names[move.number]
            case _:
                return f"{move.sender} -> {move.receiver}"

    # Final-state invariants

    def check_rest(self, state: tuple[int, ...]) -> None:
        """Check that in a final state all work is complete and no view-change state remains. Raises Violation."""
        self.load(state)
        for client in (LEFT, RIGHT):
            for sequence in range(1, self._requests(client) + 1):
                name = f"{self._names[client]}'s {sequence}"
                require(("got", client, sequence) in self._facts, f"{name} never comes")
                require(("acknowledged", client, sequence) in self._facts, f"{name} is never acknowledged")
        require(not self.scope.change or ("changed",) in self._facts, "the subscriber's request is never answered")
        coordinator = self.coordinator()
        require(coordinator.state is State.SERVING, f"the coordinator is {coordinator.state.value} for ever")
        transition = coordinator._shared.transition
        require(transition is None, f"the view change never ends: {transition and transition.phase}")
        require(not coordinator._shared.stored.leaving, f"{coordinator._shared.stored.leaving} never leave")
        for operation in coordinator._operations.history:
            require(operation.state != "running", "the operation never ends")
            require(self.scope.crash != "" or operation.state == "done", f"the operation is {operation.state}")
        view = coordinator._shared.view
        assert view is not None, "at rest without a view"
        members = {member.peer: member.incarnation for member in view.members}
        require(
            members == self._assembly.incarnations, f"the view has {members}, there are {self._assembly.incarnations}"
        )
        wanted = set(self._standing) - {self._changed}
        if self.scope.change == "replace" or self.scope.change == "subscribe":
            wanted.add(self._changed)
        held: list[int] = []
        for peer in sorted(self._assembly.roles):
            machine = self.machine_of(peer)
            if isinstance(machine, ConnectionPoint):
                served, prepared = machine.parts.membership.view, machine.parts.membership.next
                require(machine.gauges()["in_flight"] == 0, f"{peer} does not know what became of publications")
            else:
                served, prepared = machine._view, getattr(machine, "_next", None)
            require(served == view, f"{peer} serves another view")
            require(prepared is None, f"{peer} keeps the next view")
            if isinstance(machine, Matcher):
                rows = [subscription for subscription, _ in table_rows(machine.table)]
                require(sorted(machine.index._subscriptions) == sorted(rows), f"{peer}: index and table differ")  # type: ignore[attr-defined]
                require(machine._transfer is None and not machine._removed, f"{peer} keeps something of a view change")
                own = [one for one in rows if one not in machine._leftovers]
                require(len(rows) - len(own) == len(machine._leftovers), f"{peer} would sweep out what is not there")
                require(not machine._leftovers.urgent, f"{peer} rests, and something is in the way")
                strays = [one for one in own if view.holders(one)[0] != peer.slot]
                require(not strays, f"{peer} holds {strays}, which are others'")
                held += own
            elif isinstance(machine, AccessPoint):
                require(not machine._unanswered, f"{peer} waits for answers")
                require({epoch for epoch, _ in machine._exit_sequences} <= {view.epoch}, f"{peer} numbers old epochs")
            elif isinstance(machine, ExitPoint):
                require(machine._handover is None, f"{peer} keeps a handover")
                require({epoch for epoch, _ in machine._streams} <= {view.epoch}, f"{peer} keeps old streams")
                left = machine.gauges()
                require(left["unacknowledged_runs"] == left["incomplete_shares"] == 0, f"{peer} waits for something")
        expected = sorted(subscription_id(self._key, number) for number in wanted)
        require(sorted(held) == expected, f"the matchers hold {sorted(held)}, the subscriber {expected}")


@lru_cache(maxsize=4096)
def _frames(data: bytes) -> tuple[frames.ServerFrame, ...]:
    return tuple(decode_server_frame(body) for body in FrameReader(1 << 20).feed(data))


def _notifications(frame: frames.Notify) -> list[tuple[str, int, tuple[int, ...]]]:
    """Return (publisher, sequence number, subscription numbers) for each notification in a frame."""
    count = len(frame.run) // 4
    matches = struct.unpack(f"<{count}I", frame.matches)
    numbers = struct.unpack(f"<{sum(matches)}I", frame.numbers)
    rows = []
    at = 0
    for run, sequence, matched in zip(
        struct.unpack(f"<{count}I", frame.run), struct.unpack(f"<{count}Q", frame.sequence), matches, strict=True
    ):
        rows.append((frame.runs[run][0], sequence, numbers[at : at + matched]))
        at += matched
    return rows


def shown(message: Any) -> str:
    """Format a message as its type and its identifying fields."""
    name = type(message).__name__
    parts = []
    for field in ("epoch", "access_point", "sequence", "first_sequence", "end"):
        value = getattr(message, field, None)
        if isinstance(value, int):
            parts.append(f"{field} {value}")
    for field in ("changes", "entries"):
        value = getattr(message, field, None)
        if isinstance(value, list) and value:
            parts.append(f"{field} {[getattr(one, 'change', one) for one in value]}")
    runs = getattr(message, "runs", None)
    if runs:
        parts.append(
            "runs "
            + ", ".join(
                f"{run.publisher} {run.first_sequence}" if hasattr(run, "publisher") else str(run[0]) for run in runs
            )
        )
    return f"{name}({', '.join(parts)})"


assert parse(EVERYTHING).matches({"id": 1}), "a filter that matches everything does not"
assert not parse(NOTHING).matches({"id": 1}), "a filter that matches nothing does"
