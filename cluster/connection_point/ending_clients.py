"""Disconnects clients and deletes their sessions for an operator, one batch for each request.

To the client and its will, a disconnect is a lost connection. A session that is in transit, or whose deletion cannot
be stored now, is reported as *busy*, and the caller asks again. The copy at a move's receiver is busy too, so a
session that moves between two requests is not missed.
"""

from collections.abc import Iterable
from typing import Final

import msgspec

from cluster.connection_point.parts import Parts
from cluster.connection_point.state.prefix_index import PrefixIndex
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.table import ClientTable
from cluster.helpers.quantities import plural
from cluster.messages import COORDINATOR_PEER, ChangeSessions, Explained, Send
from cluster.messages.operators import ClientsEnded, EndClients, logged_change
from cluster.users.names import service_of
from cluster.wire.frames import Bye

BATCH: Final = 500
"""How many sessions one request examines and deletes, while the other clients wait."""
INDEX_MS: Final = 10_000
"""How long the index of a bulk deletion is kept after a batch."""
REASON: Final = "an operator has disconnected this client"


def end_clients(message: ChangeSessions, parts: Parts) -> None:
    """Carry out an `EndClients` request, and reply once its deletions are on disk. See `Admin.delete_sessions`."""
    request, journal = msgspec.json.decode(message.arguments, type=EndClients), parts.journal
    is_bulk, last = request.is_prefix, None
    # Only the first batch scans all sessions, to count the internal ones.
    chosen, internal = _select(request, () if is_bulk and request.after else parts.table.sessions.values())
    if is_bulk:
        batch, last = _next_batch(request, parts)
        chosen, _ = _select(request, batch)
    ended: dict[str, int] = {}
    reply: dict[str, object] = {"internal": internal, "last": last}
    if request.action == "preview":
        present = [one for one in chosen if not one.residence.is_arriving]  # the donor may still have the others
        ended = {one.client_id: _unread(one) for one in present}
        connected = [one.client_id for one in present if one.connection is not None]
        reply |= {"busy": len(chosen) - len(present), "connected": connected}
    else:
        ready = [one for one in chosen if not _is_busy(one, request, parts)]
        ended = {
            one.client_id: _unread(one) for one in ready if request.action == "delete" or one.connection is not None
        }
        for session in ready:
            _end(session, request, parts)
        reply |= {"busy": len(chosen) - len(ready)}
        if ended:
            # Logged here, because a message to the coordinator would be lost in its crash.
            parts.out.append(logged_change(message.by, _describe(request, ended)))
            if not request.is_prefix:
                parts.out.append(Send(COORDINATOR_PEER, ClientsEnded(message.by, request)))
    answer = Send(COORDINATOR_PEER, Explained(message.question, msgspec.json.encode(reply | {"ended": ended})))
    has_deleted = request.action == "delete" and ended
    journal.when(journal.gate_batch if has_deleted else 0, lambda: parts.out.append(answer))


def _describe(request: EndClients, ended: dict[str, int]) -> str:
    """Describe what one batch has done. `ended` has the number of unread notifications of each client."""
    if request.action != "delete":
        return f"disconnected the client {request.client_id!r}"
    sessions = plural(len(ended), "offline session" if request.offline else "session")
    which = f"{sessions} whose id begins with" if request.is_prefix else "the session"
    unread = f", with {plural(count, 'unread notification')}" if (count := sum(ended.values())) else ""
    return f"deleted {which} {request.client_id!r}{unread}"


def drop_idle_indexes(table: ClientTable, now_ms: int) -> None:
    """Only the caller knows when a deletion has ended at all connection points."""
    table.indexes = {prefix: one for prefix, one in table.indexes.items() if now_ms < one.used_ms + INDEX_MS}


def _next_batch(request: EndClients, parts: Parts) -> tuple[list[Session], str | None]:
    """Return the sessions of a prefix that this request examines, and the last id if more follow."""
    prefix, table, now_ms = request.client_id, parts.table, parts.clock.now_ms
    if not request.after or prefix not in table.indexes:  # a new deletion need not pass the entries of an earlier one
        entries = [(one.client_id, number) for number, one in table.sessions.items()]
        table.indexes[prefix] = PrefixIndex((one for one in entries if one[0].startswith(prefix)), now_ms)
    index = table.indexes[prefix]
    index.used_ms = now_ms
    entries, last = (index.of(request.only), None) if request.only else index.batch(request.after, BATCH)
    found = ((client_id, table.sessions.get(number)) for client_id, number in dict.fromkeys(entries))
    return [one for client_id, one in found if one is not None and one.client_id == client_id], last


def _select(request: EndClients, sessions: Iterable[Session]) -> tuple[list[Session], int]:
    """Return the sessions that a request names, and the number of internal ones that it leaves out."""
    name, after = request.client_id, request.after
    if not request.is_prefix:
        return [one for one in sessions if one.client_id == name], 0
    fitting = [one for one in sessions if one.client_id > after and one.client_id.startswith(name)]
    if request.offline:  # one that is moving may only seem offline, but is busy until that is known
        fitting = [one for one in fitting if one.connection is None]
    chosen = [one for one in fitting if not service_of(one.client_id)]
    return chosen, len(fitting) - len(chosen)


def _unread(session: Session) -> int:
    return session.queue.unsettled


def _is_busy(session: Session, request: EndClients, parts: Parts) -> bool:
    connection = parts.table.connection_of(session)
    if connection is not None and connection.is_relocating:  # it stands in for a socket that is on its way
        return True
    if request.action == "disconnect" or session.durable is None:
        return connection is None and not session.residence.is_home
    cannot_store = parts.membership.view is None or parts.durable_sessions.awaits(session) or parts.journal.waits_for
    return bool(cannot_store) or not session.residence.is_home


def _end(session: Session, request: EndClients, parts: Parts) -> None:
    if (connection := parts.table.connection_of(session)) is not None:
        connection.abort_reason = REASON
        # An SDK reconnects only after the codes that it knows.
        bye = Bye("operator" if connection.is_mqtt else "unavailable", REASON)
        parts.connections.refuse(connection, bye, is_logged=True)
    if request.action == "delete" and session.durable is not None:
        parts.durable_sessions.end(session, "deleted")
