"""What every slice does besides its layer's work: it joins, makes its lanes, sends heartbeats and reports, and leaves.

(lane to the coordinator up)  ->  Join
Install                       ->  lanes to the members that this layer sends to; when all are up, Installed
Prepare                       ->  the same for the next view, and lanes within the layer where something is to move;
                                  when all are up, Prepared
Tick                          ->  Heartbeat with the machine's counters; Report with what was measured, where it is
Gone                          ->  the lane to that one is let go of
Recover                       ->  as Install, for a view in which members have got another incarnation
Flushed                       ->  Left: the machine has no more to do, and everything that it sent is delivered
"""

from __future__ import annotations

from typing import Protocol

from cluster.access_point import AccessPoint
from cluster.config import Config
from cluster.connection_point.machine import ConnectionPoint
from cluster.exit_point.machine import ExitPoint
from cluster.messages import (
    ACCESS_POINT,
    CONNECTION_POINT,
    COORDINATOR_PEER,
    EXIT_POINT,
    MATCHER,
    Connect,
    Disconnect,
    Drained,
    Event,
    Flushed,
    Gone,
    Heartbeat,
    Install,
    Installed,
    Instruction,
    Join,
    LaneDown,
    LaneUp,
    Left,
    Member,
    Peer,
    Prepare,
    Prepared,
    Received,
    Recover,
    Retire,
    Send,
    Tick,
)
from cluster.metrics.measures import Measures
from cluster.view import View, view_of
from cluster.view.assignment import group_moves

DOWNSTREAM = {
    CONNECTION_POINT: ACCESS_POINT,
    ACCESS_POINT: MATCHER,
    MATCHER: EXIT_POINT,
    EXIT_POINT: CONNECTION_POINT,
}
"""Whom a layer dials; the lane carries both directions."""

OF_MEMBERSHIP = frozenset({Gone, Install, Recover, Prepare, Retire})
"""The messages that `Role` handles itself, before or after the machine."""


class Machine(Protocol):
    """What every layer's machine offers."""

    def handle(self, event: Event) -> list[Instruction]:
        """Take one event; return what to do about it, in order."""
        ...

    def gauges(self) -> dict[str, int]:
        """Return counters and what is held at the moment."""
        ...


def make_machine(peer: Peer, incarnation: int, config: Config, key: bytes = b"") -> Machine:
    """Return the machine of a layer. The matcher's is imported here alone, as only it needs the compiled index.

    key: random bytes, under which a connection point remembers who has logged in.
    """
    if peer.layer == MATCHER:
        from cluster.matcher.machine import Matcher

        return Matcher(peer.slot, incarnation, config)
    if peer.layer == CONNECTION_POINT:
        return ConnectionPoint(peer.slot, incarnation, config, key)
    kinds: dict[str, type[AccessPoint] | type[ExitPoint]] = {ACCESS_POINT: AccessPoint, EXIT_POINT: ExitPoint}
    return kinds[peer.layer](peer.slot, incarnation, config)


class Role:
    """A layer's machine, and around it the slice's membership in the cluster.

    join:     the message with which it joins.
    measures: what the shell measures, for the reports; None sends none.
    """

    def __init__(
        self, peer: Peer, join: Join, machine: Machine, config: Config, measures: Measures | None = None
    ) -> None:
        self.peer = peer
        self.machine = machine
        self._join = join
        self.measures = measures
        self._heartbeat_ms = config.timing.role_heartbeat_ms
        self._reported_ms: int | None = None
        self._view: View | None = None
        self._next: View | None = None
        self._up: set[Peer] = set()
        self._dialled: dict[Peer, int] = {}  # the incarnation
        self._missing: set[Peer] = set()
        self._answer: Installed | Prepared | None = None  # once no lane is missing
        self._joined = False
        self._left = False

    def handle(self, event: Event) -> list[Instruction]:
        """Take one event; return what to do about it, in order."""
        if isinstance(event, Received):
            # Nearly all that comes: told apart first, it does not pay for the patterns below.
            if type(event.message) not in OF_MEMBERSHIP:
                return self.machine.handle(event)
            if isinstance(event.message, Gone):
                return [Disconnect(event.message.member)]
        out = self.machine.handle(event)
        if isinstance(event, Drained):
            return out
        match event:
            case LaneUp(peer):
                self._up.add(peer)
                if peer == COORDINATOR_PEER:
                    self._joined = True
                    # It may be another incarnation of the coordinator, which has not heard Left.
                    left = [Send(COORDINATOR_PEER, Left())] if self._left else []
                    return [Send(COORDINATOR_PEER, self._join), *left, *out]
                if peer in self._missing:
                    self._missing.discard(peer)
                    return [*out, *self._answer_if_up()]
            case LaneDown(peer):
                self._up.discard(peer)
            case Received(_, Install() | Recover() as install):
                out = [*out, *self._disconnect_dropped(install)]
                self._view = view_of(install)
                self._next = None
                return [*out, *self._connect(self._downstream(self._view), {}, Installed(install.epoch))]
            case Received(_, Prepare() as prepare):
                assert self._view is not None, "a second view before a first"
                self._next = view_of(prepare)
                within = self._within(self._view, self._next)
                return [*out, *self._connect(self._downstream(self._next), within, Prepared(prepare.epoch))]
            case Received(_, Retire(epoch)):
                if self._next is not None and self._next.epoch == epoch:
                    self._view = self._next
            case Flushed():
                self._left = True
                return [*out, Send(COORDINATOR_PEER, Left())]
            case Tick(now_ms) if self._joined:
                if self._reported_ms is None or now_ms - self._reported_ms >= self._heartbeat_ms:
                    self._reported_ms = now_ms
                    out = [*out, Send(COORDINATOR_PEER, Heartbeat(self.machine.gauges()))]
                if self.measures is not None and self.measures.due(now_ms):
                    out = [*out, Send(COORDINATOR_PEER, self.measures.report(self.gauges(), now_ms))]
            case _:
                pass
        return out

    def gauges(self) -> dict[str, int]:
        """Return what the machine counts and holds, and the view that it serves."""
        return self.machine.gauges() | {"view_epoch": 0 if self._view is None else self._view.epoch}

    def _disconnect_dropped(self, message: Install | Recover) -> list[Instruction]:
        """End the lanes to matchers that a failover has taken out of the view.

        Gone does that too, but is lost if the coordinator crashes. No later incarnation need replace such a lane, and
        its unconfirmed messages would keep this slice from ever leaving.
        """
        if not isinstance(message, Recover):
            return []
        replaced = {Peer(*name) for name in message.replaced if name[0] == MATCHER}
        dropped = replaced - {member.peer for member in message.members}
        known = {member for view in (self._view, self._next) if view is not None for member in view.members}
        return [Disconnect(one) for one in sorted(known, key=lambda one: one.incarnation) if one.peer in dropped]

    def _downstream(self, view: View) -> list[Member]:
        return [member for member in view.members if member.layer == DOWNSTREAM[self.peer.layer]]

    def _within(self, before: View, after: View) -> dict[Peer, Member]:
        """Return the members of this slice's own layer with which it exchanges state in the view change."""
        slots: set[int] = set()
        if self.peer.layer == MATCHER:
            for _, source, target in group_moves(before.owners, after.owners):
                if self.peer.slot in (source, target):
                    slots.update((source, target))
        elif self.peer.layer == EXIT_POINT and before.exit_points != after.exit_points:
            slots = {*before.exit_points, *after.exit_points}
        slots.discard(self.peer.slot)
        peers = [Peer(self.peer.layer, slot) for slot in sorted(slots)]
        members = ((peer, after.member(peer) or before.member(peer)) for peer in peers)
        return {peer: member for peer, member in members if member is not None}

    def _connect(
        self, dialled: list[Member], within: dict[Peer, Member], answer: Installed | Prepared
    ) -> list[Instruction]:
        """Ask for the lanes that are missing, and answer when all are up. Within a layer the lower slot dials."""
        self._answer = answer
        self._missing = {member.peer for member in dialled} | set(within)
        dialled = [*dialled, *(member for peer, member in within.items() if peer > self.peer)]
        for member in dialled:
            if self._dialled.get(member.peer, member.incarnation) != member.incarnation:
                self._up.discard(member.peer)  # that was another one
            self._dialled[member.peer] = member.incarnation
        self._missing -= self._up
        return [*(Connect(member) for member in dialled if member.peer in self._missing), *self._answer_if_up()]

    def _answer_if_up(self) -> list[Instruction]:
        if self._missing or self._answer is None:
            return []
        answer, self._answer = self._answer, None
        return [Send(COORDINATOR_PEER, answer)]
