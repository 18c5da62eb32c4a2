"""Per-role limits at one connection point: subscriptions, filter cost, valid publications and stalls."""

import msgspec
import pytest

from cluster.config import Config, ValidSettings
from cluster.health.verdict import LIMIT_GAUGE, REFUSING_GAUGE, warnings_in
from cluster.wire import frames
from tests.support.cluster.connection_point import publish
from tests.unit.connection_point.support import asked, edge_for, enter


def test_subscriptions_beyond_the_role_s_limit_are_refused() -> None:
    edge = edge_for(subscriptions=2)
    for name in ("1", "2"):
        refused, *done = asked(edge, enter(edge, name=name), "a > 1", "a > 2", "a > 3")
        assert done == [frames.Done(0), frames.Done(1)]
        assert refused == frames.Refused(2, "too_many", "2 subscriptions are open", None, 2)
    assert edge.machine.gauges()["refused_subscriptions"] == 2


def test_the_quotas_in_use_are_reported_while_users_take_turns(monkeypatch) -> None:
    monkeypatch.setattr("cluster.connection_point.inspection.limit_watch.USERS_PER_CHECK", 1)
    edge = edge_for(connections=3, filter_bytes=500)
    asked(edge, enter(edge), "a > 1")
    enter(edge, name="2")
    enter(edge, "other")
    for _ in range(3):
        edge.pass_ms(1000)
    gauges = edge.machine.gauges()
    assert [gauges[f"quota_used:limits.connections:user '{user}'"] for user in ("pza", "other")] == [2, 1]
    assert gauges["quota_limit:limits.filter_bytes:user 'pza'"] == 500
    assert sum(key.startswith("quota_used:") for key in gauges) == 3


def test_scarce_memory_is_a_warning() -> None:
    edge = edge_for()
    edge.machine.limit_watch.memory_fill = lambda: 0.85
    edge.pass_ms(11_000)
    (warning,) = warnings_in({"members": [{"layer": "connection_point", "slot": 0, "counters": edge.machine.gauges()}]})
    assert warning.text.startswith("the memory of the machine or container is 85 % used")
    assert edge.machine.gauges()["memory_used_percent"] == 85


def test_a_filter_outside_the_permission_is_counted() -> None:
    edge = edge_for("district == 3")
    connection = enter(edge)
    asked(edge, connection, "district == 4", "a >", "a > 1")
    assert edge.machine.gauges()["refused_receive"] == 1


def test_filters_are_held_to_the_role_s_work() -> None:
    """At about 45 us per filter and a budget of 1 ms per second: a burst of 25 ms, then 22 filters per second."""
    edge = edge_for(filter_ms_per_s=1)
    connection, other = enter(edge), enter(edge, "other")
    texts = [f"attribute_{number} > {number} and b < 1" for number in range(1000)]
    first = len(asked(edge, connection, *texts))
    assert 400 < first < 700
    assert len(asked(edge, other, *texts[:100])) == 100, "each user has a budget of its own"
    later = 0
    for _ in range(10):
        edge.pass_ms(1000)
        for one in (connection, other):
            edge.say(one, frames.Pong())
        for _ in range(10):
            edge.drain()
            edge.confirm_changes()
        later += sum(isinstance(frame, frames.Done) for frame in edge.heard(connection))
    assert 150 < later < 300


def test_retained_messages_beyond_the_limit_of_the_role_are_delivered_but_not_stored() -> None:
    edge = edge_for(valid_publications=2)
    for user in ("pza", "other"):
        connection = enter(edge, user)
        frame = msgspec.structs.replace(publish(1, 3), valid_for_ms=60_000)
        edge.say(connection, frame)
        edge.acknowledge(edge.key(connection), 3)
        edge.drain()
        edge.pass_ms(50)
    gauges = edge.machine.gauges()
    assert (gauges["valid_publications"], gauges["valid_not_kept"], gauges["refused_valid"]) == (4, 2, 2)


@pytest.mark.parametrize("keys", [[], ["a", "b", "c"]])
@pytest.mark.parametrize(
    ("role_limit", "valid_for_ms", "is_fault"), [(2, 1000, False), (9, 9001, False), (9, 1000, True)]
)
def test_a_full_store_is_a_fault_only_if_its_own_limit_refuses(keys, role_limit, valid_for_ms, is_fault) -> None:
    edge = edge_for(config=Config(valid=ValidSettings(publications=2, for_s_max=9)), valid_publications=role_limit)
    connection = enter(edge)
    edge.say(connection, msgspec.structs.replace(publish(1, 2), valid_for_ms=9000, keys=keys[:2]))
    edge.say(connection, msgspec.structs.replace(publish(3), valid_for_ms=valid_for_ms, keys=keys[2:]))
    edge.drain()
    edge.pass_ms(2000)
    gauges = edge.machine.gauges()
    assert (gauges["valid_not_kept"], gauges[f"{LIMIT_GAUGE}valid.publications:"]) == (1, 100)
    assert (f"{REFUSING_GAUGE}valid.publications:" in gauges) == is_fault


def test_who_may_hold_up_nobody_stays_connected_with_a_full_queue() -> None:
    edge = edge_for(stall_ms=0)
    connection = enter(edge)
    edge.subscribe(connection, 1)
    queue = Config().flow.queue_messages
    session = edge.session_number(connection)
    for begin in range(0, 3 * queue, queue):
        edge.deliver(*((begin + step, begin + step + 1, [(session, [1])]) for step in range(queue)))
        edge.drain()
    edge.pass_ms(1000)
    assert connection not in edge.closed
    (held,) = edge.machine.parts.table.sessions.values()
    assert held.outbox.queued > queue
    assert not held.holds
