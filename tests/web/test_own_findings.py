"""A restricted user gets the findings that affect its own data, and none that name another's."""

import msgspec
import pytest

from actors.services.web.console.own_findings import own_findings
from cluster.health.verdict import Fault, Flow, LimitUse, damage_fault, faults_of, latency_fault, slowing_finding
from cluster.users.document import Role, User, UsersDocument
from cluster.users.permission import permission_in

DOCUMENT = UsersDocument(roles={"owner": Role(define="own")}, users={"acme": User(role="owner")})


def faults(*listed):
    return {"health": msgspec.to_builtins(listed)}


def limit(subject, **others):
    return {"members": [{"counters": LimitUse("durable.queue_bytes", subject, 90, **others).gauges}]}


def retrying_sink(user):
    return {"sinks": {f"{user}-feed": {"client_id": f"{user}/_sink/{user}-feed", "state": "retrying", "error": "bolt"}}}


def stalled_condition(name):
    return faults(*faults_of([Flow("condition", name, 99, error="bolt")]))


def findings(status, clients=None):
    found = own_findings(
        {"health": [], "warnings": [], **status}, clients, permission_in(DOCUMENT, "acme", "owner", "")
    )
    assert "bolt" not in str(found)
    return [f"{one['level']}: {one['text']}" for one in found]


@pytest.mark.parametrize(
    ("status", "expected"),
    [
        (faults(latency_fault(12, "input", "bolt", "manual", is_starved=False)), "bad: The broker has a problem"),
        (faults(damage_fault("bolt.db")), "bad: The broker has lost stored data"),
        ({"warnings": msgspec.to_builtins([slowing_finding("subscriber", "bolt", 2, is_fault=False)])}, "warn: The b"),
        (retrying_sink("acme"), "warn: The sink acme-feed"),
        (stalled_condition("acme/warm"), "bad: The condition acme/warm"),
        (stalled_condition("for-bolt"), "warn: One of the operator's conditions"),
        (limit("client 'acme/app'"), "warn: For your client 'acme/app', the limit durable.queue_bytes is 90 % used"),
        (limit("condition acme/warm"), "warn: For the condition acme/warm"),
        (limit("", payers=(("acme", 7), ("bolt", 9))), "warn: Your client 'acme' has lost 7"),
    ],
)
def test_what_affects_the_user_is_found(status, expected):
    assert [one[: len(expected)] for one in findings(status)] == [expected]


@pytest.mark.parametrize(
    "status",
    [
        retrying_sink("bolt"),
        stalled_condition("bolt/warm"),
        limit("client 'acme2/app'"),
        limit("condition bolt/warm"),
        faults(Fault("broker", "group bolt/workers", "lost", "the queue of group bolt/workers expired", "")),
    ],
)
def test_what_affects_only_others_is_not(status):
    assert findings(status) == []


def test_only_the_users_own_slow_clients_are_named():
    rows = [
        {"user": one, "client_id": f"{one}/app", "behind": True, "holds_publishers": False} for one in ("acme", "bolt")
    ]
    assert findings({}, {"clients": rows}) == ["warn: Notifications queue up for your client 'acme/app'."]
