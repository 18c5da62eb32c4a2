"""Handles the messages that connection points send about their clients' sessions.

A durable session's *home* is the slot of the connection point that stores it (`sessions.py`).
"""

from msgspec.structs import replace

from cluster.coordinator.shared import SharedState
from cluster.coordinator.unread_queues import UnreadQueues
from cluster.helpers.deadlines import NO_DEADLINE, Deadline
from cluster.messages import (
    CONNECTION_POINT,
    ClientBegan,
    DurableEnded,
    DurableHomes,
    DurableMoved,
    FindHome,
    HomeFound,
    LatestLogin,
    Peer,
    Send,
    SessionClosed,
    SessionOpened,
    TakeoverBarrier,
)
from cluster.messages.sessions import UNKNOWN_HOME

NO_CONNECTION = -1  # in a HomeFound that confirms a migration instead of answering a login
SPREAD_MS = 1000
"""The minimum interval between two LatestLogin messages to the connection points."""


class Logins:
    """Applies session messages from connection points to the SessionRegistry, and sends the replies."""

    def __init__(self, shared: SharedState, unread: UnreadQueues) -> None:
        self._shared = shared
        self._unread = unread
        self._latest_us = 0  # the highest login time
        self._is_spread = True  # whether all connection points were sent that time
        self._spread_ms = -SPREAD_MS

    def handle(
        self,
        peer: Peer,
        message: SessionOpened | SessionClosed | DurableHomes | DurableMoved | DurableEnded | FindHome | ClientBegan,
    ) -> None:
        match message:
            case SessionOpened():
                self.observe(message.login_us)
                self._unread.opened(message.client_id)
                self._shared.out += self._shared.sessions.handle(message)
            case SessionClosed():
                self._shared.out += self._shared.sessions.handle(message)
            case DurableHomes():
                if self._latest_us:  # the process may be new
                    self._shared.out.append(Send(peer, LatestLogin(self._latest_us)))
                self._shared.sessions.update_homes(peer.slot, message)
            case DurableEnded():
                self._shared.sessions.update_homes(peer.slot, message)
                self._unread.ended(message)
            case DurableMoved(client_id):
                self._shared.sessions.update_homes(peer.slot, message)
                self._shared.out.append(Send(peer, HomeFound(client_id, NO_CONNECTION, peer.slot, "")))
            case ClientBegan():
                self._shared.out += self._shared.sessions.end_durable(message)
            case FindHome():
                self._shared.out.append(Send(peer, self._home(peer.slot, message)))

    def observe(self, login_us: int) -> None:
        if login_us > self._latest_us:
            self._latest_us, self._is_spread = login_us, False

    def tick(self) -> None:
        """Send the highest login time to all connection points, so that a slow clock does not make logins older."""
        shared = self._shared
        if not self._is_spread and shared.now_ms - self._spread_ms >= SPREAD_MS:
            self._is_spread, self._spread_ms = True, shared.now_ms
            peers = [peer for peer in shared.records if peer.layer == CONNECTION_POINT and self._is_running(peer)]
            shared.out += [Send(peer, LatestLogin(self._latest_us)) for peer in peers if len(peers) > 1]

    def deadline_ms(self) -> Deadline:
        return NO_DEADLINE if self._is_spread else self._spread_ms + SPREAD_MS

    def _is_running(self, peer: Peer) -> bool:
        record = self._shared.records.get(peer)
        return record is not None and record.has_joined and not self._shared.lost(record)

    def route(self, barrier: TakeoverBarrier) -> None:
        """Forward an MQTT session takeover barrier to the next connection point.

        The barrier visits each running connection point that has a session of the client, then returns to its sender.
        """
        shared = self._shared
        slot = barrier.visited[0]  # the sender, unless a connection point remains to be visited
        others = shared.sessions.slots_of(barrier.client_id) - {slot}
        for other in sorted(others.difference(barrier.visited)):
            if self._is_running(Peer(CONNECTION_POINT, other)):
                slot = other
        if not others and shared.view is not None and shared.sessions.knows_all(shared.view.connection_points):
            barrier = replace(barrier, is_confirmed=True)
        shared.out.append(Send(Peer(CONNECTION_POINT, slot), barrier))

    def _home(self, slot: int, request: FindHome) -> HomeFound:
        shared = self._shared
        slots = () if shared.view is None else shared.view.connection_points
        home = shared.sessions.find_or_assign_home(slot, request, slots)
        record = shared.records.get(Peer(CONNECTION_POINT, home))
        if record is not None and record.moving and home != slot:
            home = UNKNOWN_HOME  # the session is about to migrate
        address = shared.client_address(home) if self._is_running(Peer(CONNECTION_POINT, home)) else ""
        deleted = shared.stored.deleted.get(request.client_id)
        return HomeFound(request.client_id, request.connection, home, address, deleted)
