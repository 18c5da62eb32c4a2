"""Selects the part of the health verdict that affects a restricted user's own data, without I/O.

The verdict's texts name the sinks, conditions and clients of all tenants. A restricted user therefore gets only fixed
sentences, which name nothing but that user's own.
"""

from collections.abc import Iterator

from actors.services.web.console.overview import FAILING
from cluster.health.verdict import OF_CLIENT, Fault, faults_in, is_delay, limit_uses, warnings_in
from cluster.messages.documents import ClientList, ClusterStatus, Document
from cluster.users.names import owner_of, prefix_of
from cluster.users.permission import Permission

STORAGE_LOSSES = ("output_lost", "storage")
"""The names of the broker's losses that may concern any user."""


def own_findings(status: ClusterStatus, clients: ClientList | None, permission: Permission) -> list[Document]:
    """Return a user's findings, the worst first. `clients` lists those with the longest queues, if that is known."""
    faults = dict.fromkeys(filter(None, (_fault_text(one, status, permission) for one in faults_in(status))))
    findings: list[Document] = [
        {"level": "bad", "text": f"{text} The broker's operator can see why."} for text in faults
    ]
    warnings = dict.fromkeys(
        [
            *_shared_warnings(status, permission),
            *_sink_warnings(status, permission),
            *_client_warnings(status, clients, permission),
        ]
    )
    findings += [{"level": "warn", "text": text} for text in warnings]
    findings += [{"level": "warn", "text": text, "see": "alarms"} for text in _condition_warnings(status, permission)]
    return findings


def _fault_text(fault: Fault, status: ClusterStatus, permission: Permission) -> str | None:
    if fault.kind == "broker" and fault.cause != "lost":
        return "The broker has a problem, so readings and alarms may be late."
    if fault.kind == "broker" and fault.name in STORAGE_LOSSES:
        return "The broker has lost stored data, so past readings and alarms may be missing."
    if fault.kind == "condition" and permission.may_define(fault.name):
        return f"The condition {fault.name} delivers no alarms."
    if fault.kind == "sink" and fault.name in _own_sinks(status, permission):
        return f"The sink {fault.name}, which forwards your data, does not deliver everything."
    return None


def _shared_warnings(status: ClusterStatus, permission: Permission) -> Iterator[str]:
    """Yield the warnings about what serves all users."""
    if any(map(is_delay, warnings_in(status))):
        yield "The broker slows some publishers, so readings and alarms may be late."
    for fault in faults_in(status):
        is_of_operator = fault.kind == "condition" and "/" not in fault.name  # a tenant's is named `USER/NAME`
        if is_of_operator and not permission.may_define(fault.name):
            yield "One of the operator's conditions delivers no alarms, so some of yours may be missing."


def _own_sinks(status: ClusterStatus, permission: Permission) -> dict[str, Document]:
    rows = status.get("sinks", {})
    return {name: row for name, row in rows.items() if owner_of(row.get("client_id", "")) == permission.user}


def _sink_warnings(status: ClusterStatus, permission: Permission) -> Iterator[str]:
    faulty = {one.name for one in faults_in(status) if one.kind == "sink"}
    for name, row in _own_sinks(status, permission).items():
        if name not in faulty and row.get("state") in FAILING:
            yield f"The sink {name}, which forwards your data, does not deliver at the moment."
        elif "warning" in row:
            yield f"The sink {name}, which forwards your data, waits for a condition that does not exist."


def _client_warnings(status: ClusterStatus, clients: ClientList | None, permission: Permission) -> Iterator[str]:
    own = f"{OF_CLIENT}{prefix_of(permission.user)!r}"
    for use, _ in limit_uses(status):
        if use.subject == own or use.subject.startswith(f"{own[:-1]}/"):
            yield f"For your {use.subject}, the limit {use.setting} is {use.state}."
        for client_id, count in use.payers:
            if owner_of(client_id) == permission.user:
                yield f"Your client {client_id!r} has lost {count:,} notifications from its full queue."
    for row in [] if clients is None else clients["clients"]:
        if row["user"] == permission.user and (row["behind"] or row["holds_publishers"]):
            yield f"Notifications queue up for your client {row['client_id']!r}."


def _condition_warnings(status: ClusterStatus, permission: Permission) -> Iterator[str]:
    for warning in warnings_in(status):
        if warning.kind == "condition" and permission.may_define(warning.name):
            state = "is paused" if warning.text.startswith(f"condition {warning.name} is paused") else "skips readings"
            yield f"The condition {warning.name} {state}."
    for use, _ in limit_uses(status):
        kind, _, name = use.subject.partition(" ")
        if kind == "condition" and permission.may_define(name):
            yield f"For the condition {name}, the limit {use.setting} is {use.state}."
