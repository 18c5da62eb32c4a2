"""Cluster membership of a broker process (slice): joining, connecting to peers, heartbeats, reports, and leaving.

LaneUp (coordinator)  ->  send Join, and FormerPeers if a Gone may have been lost
Install               ->  connect to the next layer's slices, then send Installed
Prepare               ->  connect to the next view's slices, including those of the same layer that exchange state,
                          then send Prepared
Tick                  ->  send Heartbeat with the counters and the lanes that are down, and Report when one is due
Evict                 ->  say so in every Heartbeat, starting now
Gone                  ->  close the lane to the process that exited
Recover               ->  like Install, for a view in which some slices have new incarnations
Flushed               ->  send Left, because all outgoing messages have been delivered
"""

from collections.abc import Callable
from typing import Protocol

from cluster.access_point.machine import AccessPoint
from cluster.config import Config
from cluster.exit_point.machine import ExitPoint
from cluster.health.paths import EVICTED_GAUGE, LANE_DOWN_GAUGE
from cluster.helpers.deadlines import BEAT_MS, NO_DEADLINE, SOON, Deadline, on_beat
from cluster.messages import (
    ACCESS_POINT,
    CONNECTION_POINT,
    COORDINATOR_PEER,
    EXIT_POINT,
    MATCHER,
    Abort,
    Connect,
    Disconnect,
    Event,
    Evict,
    Flushed,
    FormerPeers,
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
    RoundEnded,
    Send,
    Tick,
)
from cluster.metrics.measures import Measures
from cluster.view import View, view_of
from cluster.view.assignment import group_moves
from cluster.view.routing import reroutes

DOWNSTREAM = {
    CONNECTION_POINT: ACCESS_POINT,
    ACCESS_POINT: MATCHER,
    MATCHER: EXIT_POINT,
    EXIT_POINT: CONNECTION_POINT,
}
"""The next layer on the data path, to which each layer opens its bidirectional links (lanes)."""

OF_MEMBERSHIP = frozenset({Abort, Evict, Gone, Install, Recover, Prepare, Retire, LaneUp, LaneDown, Flushed})
"""The messages and events that `SliceMember` handles, in addition to or instead of the layer's state machine."""
DOWN_MS = 500
"""A lane is reported when it has been down for this long, which exceeds the time that connecting takes."""


class StateMachine(Protocol):
    def handle(self, event: Event) -> list[Instruction]:
        """Handle one event and return the resulting instructions, in order."""
        ...

    def deadline_ms(self) -> Deadline: ...

    def gauges(self) -> dict[str, int]: ...


def make_machine(peer: Peer, incarnation: int, config: Config, key: bytes = b"") -> StateMachine:
    """Create the state machine for a broker process. The two large ones are imported only when needed.

    Args:
        key: A random HMAC key for a connection point's cache of successful logins.
    """
    if peer.layer == MATCHER:
        from cluster.matcher.machine import Matcher

        return Matcher(peer.slot, incarnation, config)
    if peer.layer == CONNECTION_POINT:
        from cluster.connection_point.machine import ConnectionPoint

        return ConnectionPoint(peer.slot, incarnation, config, key)
    kinds: dict[str, type[AccessPoint] | type[ExitPoint]] = {ACCESS_POINT: AccessPoint, EXIT_POINT: ExitPoint}
    return kinds[peer.layer](peer.slot, incarnation, config)


class SliceMember:
    """Wraps the state machine of a broker process (slice), and handles that process's cluster membership.

    Args:
        join: The message to send to the coordinator on connecting.
        measures: The source of metric reports. None disables them.
        now: The current time, which is the state machine's first event. Its saved data are loaded afterwards.
    """

    def __init__(
        self,
        peer: Peer,
        join: Join,
        machine: StateMachine,
        config: Config,
        measures: Measures | None = None,
        *,
        now: Tick,
    ) -> None:
        early = machine.handle(now._replace(is_first=True))
        assert not early, f"{peer} acts before it has loaded its data: {early}"
        self.peer = peer
        self.machine = machine
        self._join = join
        self.measures = measures
        self.host_gauges: Callable[[int, dict[str, int]], dict[str, int]] = lambda _now_ms, _gauges: {}
        """Returns what only the hosting process knows, given the time and the other gauges of a heartbeat."""
        self._heartbeat_ms = config.timing.role_heartbeat_ms
        self._heartbeat_sent_ms: int | None = None
        self.slept_ms = 0
        """How long the process has slept since its last heartbeat. If it has, the next one waits for the beat."""
        self._has_input = False  # since the last Tick
        self._busy_ticks = 0  # how many Ticks in a row have followed input, without a sleep between them
        self._view: View | None = None
        self._next: View | None = None
        self._up: set[Peer] = set()  # the peers whose lane is connected
        self._needed: dict[Peer, int] = {}  # the incarnation of each peer to which a lane should be up
        self._down: dict[Peer, int | None] = {}
        """The peers whose lane is being dialled or has closed, each with the first heartbeat that found it so."""
        self._dialled: dict[Peer, int] = {}  # the incarnation last dialled for each peer
        self._known: dict[int, Member] = {}  # by incarnation, the members of all its views for which no Gone has come
        self._missing: set[Peer] = set()  # the peers whose lane `_answer` waits for
        self._answer: Installed | Prepared | None = None  # to send once all lanes are connected
        self._joined = False
        self._left = False
        self._is_evicted = False

    def handle(self, event: Event) -> list[Instruction]:
        if type(event) is RoundEnded:
            return self.machine.handle(event)
        if type(event) is Tick:
            return self._tick(event)
        self._has_input = True
        if type(event.message if type(event) is Received else event) not in OF_MEMBERSHIP:
            return self.machine.handle(event)  # the data path avoids the slow match statement below
        if isinstance(event, Received) and isinstance(event.message, Gone):
            gone = event.message.member
            if self._needed.get(gone.peer) == gone.incarnation:
                del self._needed[gone.peer]
            self._known.pop(gone.incarnation, None)
            return [Disconnect(gone)]
        if isinstance(event, Received) and isinstance(event.message, Evict):
            self._is_evicted, self._heartbeat_sent_ms = True, None
            return []
        # Apart from these two, the layer's state machine sees every event too, and sees it first.
        out = self.machine.handle(event)
        match event:
            case LaneUp(peer):
                self._up.add(peer)
                self._down.pop(peer, None)
                if peer == COORDINATOR_PEER:
                    self._joined = True
                    # The coordinator may have restarted and missed the earlier Left.
                    left = [Send(COORDINATOR_PEER, Left())] if self._left else []
                    # Join identifies this process, so it precedes whatever the state machine sends on the new lane.
                    return [Send(COORDINATOR_PEER, self._join), *left, *self._report_former_peers(), *out]
                if peer in self._missing:
                    self._missing.discard(peer)
                    return [*out, *self._answer_if_up()]
            case LaneDown(peer):
                self._up.discard(peer)
                self._down.setdefault(peer, None)
            case Received(_, Install() | Recover() as install):
                # This looks up the dropped members in the old views, so it runs before they are replaced.
                out = [*out, *self._disconnect_dropped(install)]
                self._view = view_of(install)
                self._known |= {one.incarnation: one for one in self._view.members}
                self._next, self._needed = None, self._neighbours(self._view)
                return [*out, *self._connect(self._downstream(self._view), {}, Installed(install.epoch))]
            # Prepared is withheld until all lanes of the next view are up, so that the view change sends nothing to an
            # unconnected peer.
            case Received(_, Prepare() as prepare):
                assert self._view is not None, "a second view before a first"
                self._next = view_of(prepare)
                self._known |= {one.incarnation: one for one in self._next.members}
                partners = self._transfer_partners(self._view, self._next)
                self._needed |= self._neighbours(self._next) | {peer: one.incarnation for peer, one in partners.items()}
                return [*out, *self._connect(self._downstream(self._next), partners, Prepared(prepare.epoch))]
            case Received(_, Retire(epoch)):
                if self._next is not None and self._next.epoch == epoch:
                    self._view = self._next
            case Received(_, Abort()) if self._view is not None:
                self._needed = self._neighbours(self._view)  # a partner that has missed Prepare will never dial
            case Flushed():
                self._left = True
                return [*out, Send(COORDINATOR_PEER, Left())]
        return out

    def _tick(self, tick: Tick) -> list[Instruction]:
        out, now_ms = self.machine.handle(tick), tick.now_ms
        self._busy_ticks = (1 if tick.slept_ms else self._busy_ticks + 1) if self._has_input else 0
        self._has_input = False
        self.slept_ms += tick.slept_ms
        if not self._joined:
            return out
        if now_ms >= self._heartbeat_due_ms(is_sleeping=self.slept_ms > 0):
            gauges = self.machine.gauges() | self._path_gauges(now_ms)
            out = [*out, Send(COORDINATOR_PEER, Heartbeat(gauges | self.host_gauges(now_ms, gauges)))]
            self._heartbeat_sent_ms, self.slept_ms = now_ms, 0
        if self.measures is not None and self.measures.due(now_ms):
            out = [*out, Send(COORDINATOR_PEER, self.measures.report(self.gauges(), now_ms))]
        return out

    def _heartbeat_due_ms(self, *, is_sleeping: bool) -> Deadline:
        if self._heartbeat_sent_ms is None:
            return SOON
        if is_sleeping and self._heartbeat_ms <= BEAT_MS:
            return on_beat(self._heartbeat_sent_ms + BEAT_MS)
        return self._heartbeat_sent_ms + self._heartbeat_ms

    def deadline_ms(self) -> Deadline:
        """Return when the next Tick is due. Under a stream of input, the state machine is not even asked."""
        if self._has_input or self._busy_ticks > 1 or not self._joined or self._missing:
            return SOON
        report_ms = NO_DEADLINE if self.measures is None else self.measures.due_ms
        return min(self._heartbeat_due_ms(is_sleeping=True), report_ms, self.machine.deadline_ms())

    def is_member(self, peer: Peer, incarnation: int) -> bool:
        """Return whether this incarnation of a slice is in the current or the next view."""
        members = (view.member(peer) for view in (self._view, self._next) if view is not None)
        return any(one is not None and one.incarnation == incarnation for one in members)

    def gauges(self) -> dict[str, int]:
        return self.machine.gauges() | {"view_epoch": 0 if self._view is None else self._view.epoch}

    def _report_former_peers(self) -> list[Instruction]:
        members = () if self._view is None else self._view.members
        former = [one for one in self._known.values() if one not in members and one.peer != self.peer]
        return [Send(COORDINATOR_PEER, FormerPeers(former))] if former else []

    def _path_gauges(self, now_ms: int) -> dict[str, int]:
        """Return what the coordinator needs to evict a machine: the needed lanes that stay down, and the reply."""
        gauges = {EVICTED_GAUGE: 1} if self._is_evicted else {}
        for peer, since_ms in list(self._down.items()):
            if peer not in self._needed:
                del self._down[peer]
            elif since_ms is None:
                self._down[peer] = now_ms
            elif now_ms - since_ms >= DOWN_MS:
                gauges[f"{LANE_DOWN_GAUGE}:{peer.layer}:{peer.slot}:{self._needed[peer]}"] = 1
                gauges[LANE_DOWN_GAUGE] = gauges.get(LANE_DOWN_GAUGE, 0) + 1
        return gauges

    def _neighbours(self, view: View) -> dict[Peer, int]:
        """Return the members at the other ends of this slice's lanes. No slice dials one that is outside the view."""
        is_member = view.member(self.peer) is not None
        upstream = [one for one in view.members if is_member and DOWNSTREAM[one.layer] == self.peer.layer]
        return {one.peer: one.incarnation for one in (*upstream, *self._downstream(view))}

    def _disconnect_dropped(self, message: Install | Recover) -> list[Instruction]:
        """Close the links (lanes) to dead matchers that a failover has removed from the cluster view.

        Gone also closes them, but is lost if the coordinator crashes. Such a lane may never be replaced, and its
        unacknowledged messages would prevent this slice from ever leaving.
        """
        if not isinstance(message, Recover):
            return []
        replaced = {Peer(layer, slot) for layer, slot in message.replaced if layer == MATCHER}
        dropped = replaced - {member.peer for member in message.members}
        known = {member for view in (self._view, self._next) if view is not None for member in view.members}
        return [Disconnect(one) for one in sorted(known, key=lambda one: one.incarnation) if one.peer in dropped]

    def _downstream(self, view: View) -> list[Member]:
        return [member for member in view.members if member.layer == DOWNSTREAM[self.peer.layer]]

    def _transfer_partners(self, before: View, after: View) -> dict[Peer, Member]:
        """Return the processes of this layer with which this one exchanges state when the membership changes."""
        slots: set[int] = set()
        if self.peer.layer == MATCHER:
            for _, source, target in group_moves(before.owners, after.owners):
                if self.peer.slot in (source, target):
                    slots.update((source, target))
        elif self.peer.layer == EXIT_POINT and reroutes(before, after, EXIT_POINT):
            slots = {*before.exit_points, *after.exit_points}
        slots.discard(self.peer.slot)
        peers = [Peer(self.peer.layer, slot) for slot in sorted(slots)]
        members = ((peer, after.member(peer) or before.member(peer)) for peer in peers)
        return {peer: member for peer, member in members if member is not None}

    def _connect(
        self, downstream: list[Member], partners: dict[Peer, Member], answer: Installed | Prepared
    ) -> list[Instruction]:
        """Connect to the peers that are not connected yet, and send `answer` once all links are up.

        Between two processes of the same layer, the one with the lower slot opens the connection.
        """
        self._answer = answer
        self._missing = {member.peer for member in downstream} | set(partners)
        dialled = [*downstream, *(member for peer, member in partners.items() if peer > self.peer)]
        for member in dialled:
            if self._dialled.get(member.peer, member.incarnation) != member.incarnation:
                self._up.discard(member.peer)  # the existing lane is to an older incarnation
            self._dialled[member.peer] = member.incarnation
        self._missing -= self._up
        self._down = dict.fromkeys([*self._down, *sorted(self._missing)])  # a new incarnation gets the full time
        return [*(Connect(member) for member in dialled if member.peer in self._missing), *self._answer_if_up()]

    def _answer_if_up(self) -> list[Instruction]:
        if self._missing or self._answer is None:
            return []
        answer, self._answer = self._answer, None
        return [Send(COORDINATOR_PEER, answer)]
