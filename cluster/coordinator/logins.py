"""Handles the messages that connection points send about their clients' sessions.

A durable session's *home* is the slot of the connection point that stores it (`sessions.py`).
"""

from __future__ import annotations

from cluster.coordinator.shared import SharedState
from cluster.messages import (
    CONNECTION_POINT,
    ClientBegan,
    DurableEnded,
    DurableHomes,
    DurableMoved,
    FindHome,
    HomeFound,
    Peer,
    Send,
    SessionClosed,
    SessionOpened,
    TakeoverBarrier,
)
from cluster.messages.sessions import UNKNOWN_HOME

NO_CONNECTION = -1  # in a HomeFound that confirms a migration instead of answering a login


class Logins:
    """Applies session messages from connection points to the SessionRegistry, and sends the replies."""

    def __init__(self, shared: SharedState) -> None:
        self._shared = shared

    def handle(
        self,
        peer: Peer,
        message: SessionOpened | SessionClosed | DurableHomes | DurableMoved | DurableEnded | FindHome | ClientBegan,
    ) -> None:
        match message:
            case SessionOpened() | SessionClosed():
                self._shared.out += self._shared.sessions.handle(message)
            case DurableHomes() | DurableEnded():
                self._shared.sessions.update_homes(peer.slot, message)
            case DurableMoved(client_id):
                self._shared.sessions.update_homes(peer.slot, message)
                self._shared.out.append(Send(peer, HomeFound(client_id, NO_CONNECTION, peer.slot, "")))
            case ClientBegan(client_id):
                for home in self._shared.sessions.stored_at(client_id):
                    self._shared.out.append(Send(Peer(CONNECTION_POINT, home), message))
            case FindHome():
                self._shared.out.append(Send(peer, self._home(peer.slot, message)))

    def route(self, barrier: TakeoverBarrier) -> None:
        """Forward an MQTT session takeover barrier to the next connection point.

        The barrier visits each running connection point that has a session of the client, then returns to its sender.
        """
        shared = self._shared
        slot = barrier.visited[0]  # the sender, unless a connection point remains to be visited
        for other in sorted(shared.sessions.slots_of(barrier.client_id).difference(barrier.visited)):
            record = shared.records.get(Peer(CONNECTION_POINT, other))
            if record is not None and record.has_joined and not shared.lost(record):
                slot = other
        shared.out.append(Send(Peer(CONNECTION_POINT, slot), barrier))

    def _home(self, slot: int, request: FindHome) -> HomeFound:
        shared = self._shared
        slots = () if shared.view is None else shared.view.connection_points
        home = shared.sessions.find_or_assign_home(slot, request, slots)
        record = shared.records.get(Peer(CONNECTION_POINT, home))
        if record is not None and record.moving and home != slot:
            home, record = UNKNOWN_HOME, None  # the session is about to migrate
        address = ""  # while the home is unknown or unreachable
        if record is not None and record.join is not None and not shared.lost(record):
            address = record.join.client_address
        return HomeFound(request.client_id, request.connection, home, address)
