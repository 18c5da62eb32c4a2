"""Answers `ListUsage`: each user's resource usage at one connection point, and the role limits it has reached."""

from collections import defaultdict
from collections.abc import Iterator

import msgspec

from cluster.connection_point.inspection.client_list import measure_rates
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.table import ClientTable
from cluster.connection_point.subscribing.filter_work import FilterWork
from cluster.messages import Explained, ListUsage
from cluster.users.usage import Usage


def usage_listed(request: ListUsage, table: ClientTable, filter_work: FilterWork, now_ms: int) -> Explained:
    """Return a Usage for each user that has a session here. The cost is linear in the number of sessions."""
    users: dict[str, Usage] = defaultdict(Usage)
    for session in table.sessions.values():
        if not session.permission.user or session.has_successor:
            continue
        measure_rates(session, now_ms)
        usage = users[session.permission.user]
        connections = int(session.connection is not None)
        usage.add(Usage(connections, len(session.subscriptions.held), *(session.traffic.rates or (0.0, 0.0))))
        usage.filter_bytes += session.subscriptions.held.size
        usage.held_by.update(_limits_reached(session, usage.connections, filter_work, now_ms))
    return Explained(request.question, msgspec.json.encode(users))


def _limits_reached(session: Session, connections: int, filter_work: FilterWork, now_ms: int) -> Iterator[str]:
    limits = session.permission.limits
    if session.publications.budget is not None:
        yield from session.publications.budget.used_up(now_ms)
    if filter_work.holds(session.connection):
        yield "filter_ms_per_s"
    if limits.subscriptions is not None and len(session.subscriptions.held) >= limits.subscriptions:
        yield "subscriptions"
    if (account := session.subscriptions.held.account) is not None and account.is_full:
        yield "filter_bytes"
    if limits.connections is not None and connections >= limits.connections:
        yield "connections"
