"""Subscriptions with a rule: the notifications clients get, their timing, and cleanup after a disconnect."""

import json
from typing import Any

import msgspec
import pytest

from actors.tools.commands.status import rules_line
from cluster.client import Client
from cluster.config import FoldingSettings
from cluster.errors import FilterError, RefusedError
from cluster.messages import CONNECTION_POINT, COORDINATOR_PEER, MATCHER, Delivered, Received, Recover, Resume
from cluster.testing import LocalCluster
from cluster.wire import frames
from tests.support.cluster.connection_point import Edge
from tests.support.conversation import simulated
from tests.unit.connection_point.rules.rules_support import KNOWING, SOON, edge_with, take, users


def gauges(cluster: LocalCluster) -> dict[str, int]:
    """Return the fold gauges, summed over all connection points."""
    machines = [role.machine for peer, role in cluster._assembly.roles.items() if peer.layer == CONNECTION_POINT]
    names = ("folds", "fold_rows", "fold_bytes")
    return {name: sum(machine.gauges()[name] for machine in machines) for name in names}


# What users see ------------------------------------------------------------------------------------------------------


@simulated
async def test_an_alarm_that_lasts_beside_the_plain_subscription() -> None:
    async with LocalCluster(config=SOON) as cluster, cluster.connect("lab") as lab, cluster.connect("truck") as truck:
        alarms = await lab.subscribe("temp is number", when="temp > 8", lasting=0.1, per="truck")
        plain = await lab.subscribe("temp is number")
        for temp in (7, 9, 10):
            await truck.publish({"truck": "T1", "temp": temp})
        (alarm,) = await take(alarms, 1)
        readings = await take(plain, 3)
        assert (alarm.what, alarm.per, alarm.attributes["temp"], alarm.number) == ("entered", "T1", 10, 1)
        assert alarm.since == readings[1].time
        assert alarm.at == pytest.approx(readings[1].time + 0.1)
        assert [(one.what, one.per, one.at, one.number) for one in readings] == [
            ("reading", None, one.time, 0) for one in readings
        ]
        await truck.publish({"truck": "T1", "temp": 5})
        (alarm,) = await take(alarms, 1)
        assert (alarm.what, alarm.publisher, alarm.attributes["temp"]) == ("left", "truck", 5)
        assert "what='left'" in repr(alarm)


@simulated
async def test_a_promotion_is_older_than_what_came_before_it() -> None:
    """The client does not treat the promotion as a duplicate, although its publisher sequence is lower."""
    async with LocalCluster(config=SOON) as cluster, cluster.connect("lab") as lab:
        best = await lab.subscribe("x is number", top=1, by="x desc", within=0.3)
        for x in (9, 5):
            await lab.publish({"x": x})
        found = await take(best, 2)
        assert [(one.attributes["x"], one.rank, one.sequence) for one in found] == [(9, 1, 1), (5, 1, 2)]
        assert found[1].at > found[1].time


@simulated
async def test_several_rules_and_a_group_with_text() -> None:
    async with LocalCluster(config=SOON) as cluster, cluster.connect("lab") as lab:
        group = await lab.subscribe_many(["x > 0 then at_most 1 within 1h", "x > 0 then show count() as n", "x > 1"])
        for x in (1, 2):
            await lab.publish({"x": x})
        found = [await anext(group) for _ in range(4)]
        told = [(group.ids.index(one.subscription_ids[0]), one.what, one.attributes) for one in found]
        assert sorted(told, key=lambda one: (one[0], str(one))) == [
            (0, "reading", {"x": 1}),
            (1, "report", {"n": 1}),
            (1, "report", {"n": 2}),
            (2, "reading", {"x": 2}),
        ]


@simulated
async def test_an_update_keeps_the_state_while_the_rule_is_the_same() -> None:
    async with LocalCluster(config=SOON) as cluster, cluster.connect("lab") as lab:
        counted = await lab.subscribe("x > 0", show="count() as n")
        await lab.publish({"x": 1})
        await counted.update("x > 5")
        assert counted.filter == "x > 5 then show count() as n"
        for x in (1, 6):
            await lab.publish({"x": x})
        await counted.update("x > 5 then show max(x) as highest")
        await lab.publish({"x": 7})
        found = [(one.what, one.attributes, one.number) for one in await take(counted, 4)]
        assert found == [
            ("report", {"n": 1}, 1),
            ("report", {"n": 2}, 2),
            ("restarted", {}, 1),
            ("report", {"highest": 7}, 2),
        ]


@simulated
async def test_the_current_state_is_sent_on_request() -> None:
    async with LocalCluster(config=SOON) as cluster, cluster.connect("lab") as lab:
        alarms = await lab.subscribe("x is number", when="x > 5", per="k")
        plain = await lab.subscribe("x is number")
        for key, x in (("a", 6), ("b", 1), ("c", 7)):
            await lab.publish({"k": key, "x": x})
        await take(alarms, 2)
        await alarms.current()
        found = await take(alarms, 2)
        assert [(one.what, one.per, one.initial, one.number) for one in found] == [
            ("entered", "a", True, 3),
            ("entered", "c", True, 4),
        ]
        with pytest.raises(RefusedError, match="has no rule"):
            await plain.current()


@simulated
async def test_retained_messages_are_processed_first() -> None:
    """An alarm that began before the subscription is reported at once; later publications are processed after it."""
    async with LocalCluster(config=SOON) as cluster, cluster.connect("lab") as lab, cluster.connect("truck") as truck:
        for key, x in (("a", 9), ("b", 1), ("c", 8)):
            await truck.publish({"k": key, "x": x}, valid_for=60)
        alarms = await lab.subscribe("x is number", when="x > 5", per="k", initial="valid")
        await truck.publish({"k": "a", "x": 0})
        found = {(one.per, one.what, one.initial, one.late) for one in await take(alarms, 3)}
        assert found == {("a", "entered", True, False), ("c", "entered", True, False), ("a", "left", False, False)}
        counted = await lab.subscribe("x is number", show="count() as n", initial="valid")
        await truck.publish({"k": "a", "x": 0})
        assert [(one.attributes["n"], one.initial) for one in await take(counted, 4)] == [
            (1, True),
            (2, True),
            (3, True),
            (4, False),
        ]


async def cut(cluster: LocalCluster, client: Client) -> None:
    """Drop a client's connection and wait until it has reconnected."""
    before = client.reconnections
    for transport in list(cluster._sockets.values()):
        if transport._protocol is client._channel.link:
            transport.cut()
    while client.reconnections == before:
        await client.publish({"nothing": 0}, ack="matched")


@simulated
async def test_a_lost_connection_is_reported() -> None:
    async with LocalCluster(config=SOON) as cluster, cluster.connect("lab") as lab, cluster.connect("other") as other:
        counted = await lab.subscribe("x > 0", show="count() as n")
        plain = await lab.subscribe("x > 0")
        await other.publish({"x": 1})
        assert [one.attributes for one in await take(counted, 1)] == [{"n": 1}]
        await cut(cluster, lab)
        await other.publish({"x": 2})
        assert [(one.what, one.attributes) for one in await take(counted, 2)] == [
            ("restarted", {}),
            ("report", {"n": 1}),
        ]
        assert [one.attributes["x"] for one in await take(plain, 2)] == [1, 2]


@simulated
async def test_a_rule_that_would_be_wrong_ends_its_stream_alone() -> None:
    async with LocalCluster(config=SOON) as cluster, cluster.connect("lab") as lab:
        best = await lab.subscribe("x is number", top=50, by="x desc", within="1h")
        plain = await lab.subscribe("x is number")
        for x in range(21):
            await lab.publish({"x": x})
        assert len(await take(best, 20)) == 20
        with pytest.raises(RefusedError, match="more than 20 readings compete") as caught:
            await anext(best)
        assert (caught.value.code, caught.value.limit) == ("fold", 20)
        assert len(await take(plain, 21)) == 21
        await lab.publish({"x": 0})
        assert gauges(cluster) == {"folds": 0, "fold_rows": 0, "fold_bytes": 0}


@simulated
async def test_nothing_is_left_of_closed_subscriptions_and_of_clients_that_have_gone() -> None:
    async with LocalCluster(config=SOON) as cluster:
        async with cluster.connect("lab") as lab, cluster.connect("other") as other:
            for client in (lab, lab, other):
                await client.subscribe("x is number", silent="1h", per="x")
            for x in range(5):
                await lab.publish({"x": x})
            held = gauges(cluster)
            assert (held["folds"], held["fold_rows"]) == (3, 15)
            assert held["fold_bytes"] > 15 * 200
            closed = await lab.subscribe("x is number", silent="1h", per="x")
            await closed.close()
            assert gauges(cluster) == held
        async with cluster.connect("lab"):
            assert gauges(cluster) == {"folds": 0, "fold_rows": 0, "fold_bytes": 0}


@simulated
async def test_what_cannot_be_is_refused_with_its_place() -> None:
    async with (
        LocalCluster(config=SOON) as cluster,
        cluster.connect("lab") as lab,
    ):
        refused: list[tuple[Client, tuple[str, dict[str, Any]], str]] = [
            (lab, ("x > 0 then top 3", {}), "'top' needs 'by' at position 10"),
            (lab, ("x > 0 then best 3", {}), "expected one of when"),
            (lab, ("x > 0 then every 1h", {"every": "1h"}), "has a rule behind 'then' already"),
        ]
        for client, (filter, options), reason in refused:
            with pytest.raises(FilterError) as caught:
                await client.subscribe(filter, **options)
            assert reason in str(caught.value)
        spelt: Any = {"op": ">", "attribute": "x", "value": 0, "then": "every 1h"}
        for filter in (spelt, json.dumps(spelt)):
            assert (await lab.subscribe(filter)).filter.endswith("every 1h" if isinstance(filter, dict) else "}")


@simulated
async def test_a_new_permission_discards_what_the_user_may_not_have_any_more() -> None:
    async with (
        LocalCluster(config=SOON, users=users("all")) as cluster,
        cluster.connect("ann", user="ann") as ann,
        cluster.connect("station", user="station") as station,
    ):
        lowest = await ann.subscribe("x is number", top=1, by="x asc", within=0.5)
        await station.publish({"x": 1, "secret": True})
        await station.publish({"x": 2, "secret": True})
        assert [one.attributes["x"] for one in await take(lowest, 1)] == [1]
        await cluster.change_users(users("missing secret"))
        await station.publish({"x": 3, "secret": True})
        await station.publish({"x": 4})
        found = [(one.what, one.attributes) for one in await take(lowest, 2)]
        assert found == [("restarted", {}), ("reading", {"x": 4})]


@simulated
async def test_what_holds_now_has_nothing_that_the_user_may_not_receive_any_more() -> None:
    async with (
        LocalCluster(config=SOON, users=users("all")) as cluster,
        cluster.connect("ann", user="ann") as ann,
        cluster.connect("station", user="station") as station,
    ):
        alarms = await ann.subscribe("x is number", when="x > 5", per="k")
        await station.publish({"k": "a", "x": 6, "secret": True})
        assert [one.what for one in await take(alarms, 1)] == ["entered"]
        await cluster.change_users(users("missing secret"))
        await alarms.current()
        await station.publish({"k": "b", "x": 7})
        found = [(one.what, one.per) for one in await take(alarms, 2)]
        assert found == [("restarted", None), ("entered", "b")]


@simulated
async def test_why_explains_that_a_rule_emitted_nothing() -> None:
    async with LocalCluster(config=SOON) as cluster, cluster.connect("lab") as lab:
        await lab.subscribe("temp is number", when="temp > 8", lasting="1h", per="truck")
        reading = {"truck": "T1", "temp": 9}
        await lab.publish(reading)
        document = await cluster.admin.why(reading, client_id="lab", number=0, publisher="lab", sequence=1)
        assert document["matches"] is True
        assert document["delivery"]["code"] == "folded"
        assert "when temp > 8 lasting 1h per truck" in document["delivery"]["detail"]
        assert "will be reported in" in document["delivery"]["detail"]
        assert document["subscriber"]["subscription"]["rule"] == "when temp > 8 lasting 1h per truck"


# The machine ---------------------------------------------------------------------------------------------------------


def told(edge: Edge, connection: int) -> list[tuple[str, int]]:
    """Return (kind, subscription number) for everything sent to the client since the last call."""
    return [
        (facts.what, facts.number)
        for frame in edge.heard(connection)
        if isinstance(frame, frames.Notify)
        for facts in frame.facts
    ]


READING = msgspec.msgpack.encode({"a": 5})


def test_rules_beyond_the_memory_of_a_client_are_refused() -> None:
    edge, connection = edge_with(KNOWING, folding=FoldingSettings(client_bytes=4000))
    answers = []
    for number in range(1, 4):
        edge.say(connection, frames.Subscribe(number, number, "a > 1 then every 10s", "block"))
        edge.confirm_changes()
        answers += [type(answer) for answer in edge.heard(connection)]
    assert answers == [frames.Done, frames.Done, frames.Refused]
    edge.say(connection, frames.Unsubscribe(9, 1))
    edge.confirm_changes()
    edge.say(connection, frames.Subscribe(10, 10, "a > 1 then every 10s", "block"))
    edge.confirm_changes()
    assert edge.heard(connection) == [frames.Done(9), frames.Done(10)]


@pytest.mark.parametrize(
    ("limit", "option"), [({"client_bytes": 4000}, ""), ({"bytes": 8000}, ""), ({"client_bytes": 12_000}, " at t")]
)
def test_expected_keys_beyond_the_memory_limit_are_refused(limit, option) -> None:
    edge, connection = edge_with(KNOWING, folding=FoldingSettings(**limit))
    edge.say(connection, frames.Subscribe(1, 1, f"* then silent 1m expect {tuple(range(20))} per k{option}", "block"))
    (refusal,) = edge.heard(connection)
    assert "the keys of 'expect' do not fit" in refusal.reason


def test_sessions_that_have_gone_are_not_kept_for_what_was_due() -> None:
    edge, _ = edge_with(KNOWING)
    for number in range(200):
        connection = edge.connect()
        edge.say(connection, msgspec.structs.replace(KNOWING, client_id=f"client {number}"))
        edge.say(connection, frames.Subscribe(1, 1, "a > 1 then silent 31d per a", "block"))
        edge.close(connection)
    assert len(edge.machine.parts.rule_runner._due) <= 70


def test_the_clock_is_behind_and_stands_still_during_a_recovery() -> None:
    edge, connection = edge_with(KNOWING)
    edge.subscribe(connection, 1, "a > 1 then silent 5s per all")
    edge.deliver((7, 1, [(edge.session_number(connection), [1])]), payload=READING)
    edge.pass_ms(6900)
    edge.drain()
    assert told(edge, connection) == []
    view = edge.machine.parts.membership.view
    assert view is not None
    edge.feed(Received(COORDINATOR_PEER, Recover(2, list(view.members), view.owners, [(MATCHER, 0)])))
    edge.pass_ms(15_000)
    assert rules_line({"members": [{"counters": edge.machine.gauges()}, {}]}) == [
        "1 rule with 1 key in 0.0 MB: 1 processed, 0 emitted, 0 late, 0 restarted; clock 17 s behind"
    ]
    edge.feed(Received(COORDINATOR_PEER, Resume(2)))
    edge.pass_ms(1900)
    edge.drain()
    assert told(edge, connection) == []
    edge.pass_ms(200)
    edge.drain()
    assert told(edge, connection) == [("silent", 1)]


def test_a_client_that_does_not_read_gets_what_is_due_later_and_holds_up_who_publishes() -> None:
    edge, connection = edge_with(msgspec.structs.replace(KNOWING, receive_window=1), queue_messages=2)
    edge.subscribe(connection, 1, "a > 1 then every 1s")
    edge.subscribe(connection, 2, "a > 1 then only a > 1")
    session = edge.session_number(connection)
    for sequence in range(1, 5):
        edge.deliver((sequence, sequence, [(session, [1, 2])]), payload=READING)
        edge.drain()
    assert [what for what, _ in told(edge, connection)] == ["reading"]
    delivered = [token for _, message in edge.to_peers() if isinstance(message, Delivered) for token in message.tokens]
    assert delivered == [1, 2, 3], "the fourth has no place in the queue"
    edge.pass_ms(10_000)
    edge.drain()
    assert told(edge, connection) == [], "the period is over, and its readings wait"
    for consumed in range(1, 9):
        edge.say(connection, frames.Consumed(consumed))
        edge.pass_ms(50)
        edge.drain()
    assert len(told(edge, connection)) == 7


def test_the_current_state_is_not_sent_to_a_client_whose_queue_is_full() -> None:
    edge, connection = edge_with(msgspec.structs.replace(KNOWING, receive_window=1), queue_messages=2)
    edge.subscribe(connection, 1, "a > 1 then when a > 1 per a")
    edge.deliver((1, 1, [(edge.session_number(connection), [1])]), payload=READING)
    answers = []
    for request in range(2, 100):
        edge.say(connection, frames.EmitState(request, 1))
        edge.drain()
        answers += [type(frame) for frame in edge.heard(connection) if isinstance(frame, frames.Done | frames.Refused)]
    assert answers == [frames.Done] * 3 + [frames.Refused] * 95
    assert edge.machine.gauges()["queued"] == 3
