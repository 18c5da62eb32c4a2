"""Protects the sessions without a disk from the recoveries around their moves.

A recovery discards the notifications in flight, and their publishers may retransmit them much later.

* **During a move**, an SDK client's new session, its *successor*, may have a publication without an earlier one that
  was on its way to the old session. The retransmission would then count as a duplicate. So the old connection point has
  the successor closed, and the client opens another. This loses nothing, because the old session gets every
  publication, and a successor buffers until MoveOver. Once the barrier has passed, no such gap can arise.
* **Before a move**, the new connection point may have received a publication that the session lacks. The session's own
  marks (`state/overlap.py`) are therefore kept for as long as a publisher may retransmit.
"""

from __future__ import annotations

from cluster.connection_point.channel import PeerChannel
from cluster.connection_point.clients.connections import Connections
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.session_rules import REMEMBERED_MS
from cluster.connection_point.state.table import ClientTable
from cluster.messages import ClientKey, CloseSuccessor, slot_of
from cluster.messages.ids import SESSION_MASK
from cluster.wire.frames import MOVE_RESTARTS, Bye


class Successors:
    def __init__(
        self, membership: Membership, table: ClientTable, channel: PeerChannel, connections: Connections
    ) -> None:
        self._membership = membership
        self._table = table
        self._channel = channel
        self._connections = connections
        self._doubted: set[ClientKey] = set()
        """The sessions that were asked to move before the last recovery, and have not named a successor since."""
        self._marks_until_ms: int | None = 0
        """Until when retransmissions from the last recovery may arrive; None until the first check after it."""

    def recover(self) -> None:
        """Restart the moves of SDK clients whose barrier has not passed."""
        self._doubted, self._marks_until_ms = set(), None
        for session in self._table.sessions.values():
            if session.was_asked_to_move and session.subscriptions.held and not session.arrived:
                self._doubted.add(session.key)  # also if it has named one, because the name of another may be in flight
                if session.moved and session.rules.last_successor is not None:
                    session.moved = False
                    self._close(session, session.rules.last_successor)

    def accepts(self, session: Session, successor: int | None) -> bool:
        """Return whether a client may move to the successor that it names. Otherwise it will name another."""
        if successor is None or session.key not in self._doubted:
            return True
        self._doubted.remove(session.key)
        self._close(session, successor)
        return False

    def _close(self, session: Session, successor: int) -> None:
        if self._membership.has_slot(slot := slot_of(successor)):
            self._channel.send(slot, CloseSuccessor(successor, session.client_id))

    def received(self, message: CloseSuccessor) -> None:
        session = self._table.by_client_id.get(message.client_id)
        if session is not None and session.key == message.successor and session.rules.coming is not None:
            assert session.connection is not None, "listed without a connection"
            self._connections.refuse(self._table.connections[session.connection], Bye("moved", MOVE_RESTARTS))

    def expire_marks(self, now_ms: int, publisher_away_ms: int) -> None:
        """Return the sessions that arrived long ago to the connection point's watermarks."""
        if self._marks_until_ms is None:
            self._marks_until_ms = now_ms + publisher_away_ms
        remaining = []
        for session in self._table.moved_here:
            if session.overlap is None or self._table.sessions.get(session.key & SESSION_MASK) is not session:
                continue
            is_old = session.overlap.buffer is None and session.overlap.marks.tick_expiry(now_ms, REMEMBERED_MS)
            if is_old and now_ms >= self._marks_until_ms:
                session.overlap, session.has_moved_here = None, False
            else:
                remaining.append(session)
        self._table.moved_here = remaining
