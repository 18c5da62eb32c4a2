"""Lists the clients of one connection point, with their backlog, rates and subscriptions.

Rates are measured between two requests, so they cost nothing while no operator asks. The first answer has none.
"""

import heapq
from collections.abc import Callable
from itertools import islice
from typing import Any, Final

import msgspec

from cluster.connection_point.state.filter_texts import filter_texts
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.table import ClientTable
from cluster.messages import DescribeSubscriptions, Explained, ListClients
from cluster.messages.ids import SESSION_MASK, SUBSCRIPTION_BITS, SUBSCRIPTION_MASK
from cluster.users.names import service_of

RATE_MS_MIN, RATE_MS_MAX = 1_000, 30_000
"""The minimum and maximum time between the two requests from which a client's message rates are computed."""
FILTERS_MAX: Final = 100


def clients_listed(request: ListClients, slot: int, table: ClientTable, now_ms: int) -> Explained:
    """Answer an operator's request to list the clients of this connection point.

    The reply has the top clients whose id has the requested prefix, and totals over all clients with that prefix; see
    `Admin.clients`. The cost is linear in the number of sessions at this connection point.
    """
    prefix = request.prefix
    fitting = [one for one in table.sessions.values() if one.client_id.startswith(prefix) and not one.has_successor]
    if request.connected is not None:
        fitting = [one for one in fitting if (one.connection is not None) == request.connected]
    if search := request.search.casefold():
        fitting = [one for one in fitting if search in one.client_id.casefold() or search in _address(one, table)]
    for session in fitting:
        measure_rates(session, now_ms)
    amount = _AMOUNTS[request.order]
    first = heapq.nsmallest(request.top, fitting, key=lambda session: (-amount(session), session.client_id))
    rows = [_row(session, slot, table, with_filters=session.client_id == prefix) for session in first]
    counts = {
        "total": len(fitting),
        "behind": sum(_is_behind(session, table) for session in fitting),
        "holding": sum(1 for session in fitting if session.holds),
    }
    return Explained(request.question, msgspec.json.encode({**counts, "clients": rows}))


def subscriptions_described(request: DescribeSubscriptions, table: ClientTable) -> Explained:
    """Answer with the client and the filter of those of the subscriptions that are open at this connection point."""
    rows = []
    for subscription in request.subscriptions:
        client, number = subscription >> SUBSCRIPTION_BITS, subscription & SUBSCRIPTION_MASK
        session = table.sessions.get(client & SESSION_MASK)
        if session is not None and session.key == client and number in session.subscription_texts:
            row = {"id": subscription, "client_id": session.client_id, "connected": session.connection is not None}
            rows.append(row | filter_texts(session, number, table).listed())
    return Explained(request.question, msgspec.json.encode({"subscriptions": rows}))


def measure_rates(session: Session, now_ms: int) -> None:
    """Update the session's publication and notification rates, unless they were sampled within RATE_MS_MIN."""
    traffic = session.traffic
    sent = _sent(session)
    if traffic.sample is not None:
        then_ms, published_then, sent_then = traffic.sample
        passed_ms = now_ms - then_ms
        if passed_ms < RATE_MS_MIN:
            return
        per_s = 1000 / passed_ms
        rates = (traffic.published - published_then) * per_s, (sent - sent_then) * per_s
        traffic.rates = rates if passed_ms <= RATE_MS_MAX else None
    traffic.sample = (now_ms, traffic.published, sent)


def _address(session: Session, table: ClientTable) -> str:
    connection = table.connection_of(session)
    return "" if connection is None else connection.address


def _sent(session: Session) -> int:
    return session.outbox.flight.sent + session.traffic.durable_sent


def _is_behind(session: Session, table: ClientTable) -> bool:
    """Return whether a connected client has a backlog because it is out of credit or not reading its socket."""
    connection = table.connection_of(session) if session.queue.queued else None
    return connection is not None and (connection.full_ms is not None or not session.queue.has_credit())


def _dropped(session: Session) -> int:
    return session.outbox.drops.total + session.traffic.durable_dropped


def _rate(session: Session) -> float:
    return sum(session.traffic.rates or ())


_AMOUNTS: Final[dict[str, Callable[[Session], float]]] = {
    "waiting": lambda session: session.queue.unsettled,
    "dropped": _dropped,
    "rate": _rate,
    "name": lambda _: 0,
}


def _row(session: Session, slot: int, table: ClientTable, *, with_filters: bool) -> dict[str, Any]:
    connection = table.connection_of(session)
    publications_per_s, notifications_per_s = session.traffic.rates or (None, None)
    row = {
        "client_id": session.client_id,
        "client": session.key,
        "user": session.permission.user,
        "connection_point": slot,
        "address": None if connection is None else connection.address,
        "connected": connection is not None,
        "reads": connection is not None and connection.full_ms is None,
        "behind": _is_behind(session, table),
        "durable": session.durable is not None,
        "service": service_of(session.client_id),
        "holds_publishers": bool(session.holds),
        "subscriptions": len(session.subscriptions.held),
        "published": session.traffic.published,
        "sent": _sent(session),
        "waiting": session.queue.unsettled,
        "dropped": _dropped(session),
        "publications_per_s": publications_per_s,
        "notifications_per_s": notifications_per_s,
        "rate": _rate(session),
    }
    return row | {"filters": _filters(session, table)} if with_filters else row


def _filters(session: Session, table: ClientTable) -> list[dict[str, Any]]:
    return [
        {
            "number": number,
            **filter_texts(session, number, table).listed(),
            "policy": session.shown_policy(held.policy),
            "wakes": held.policy.wakes,
        }
        for number, held in islice(session.subscription_texts.items(), FILTERS_MAX)
    ]
