"""Filters with `$names` and `set_context`, tested through the SDK. `sim/walkers.py` covers the races."""

import asyncio

import pytest

from cluster.client import BlockingClient
from cluster.client.loop_thread import LoopThread
from cluster.connection_point.filters import context_filters as filters
from cluster.errors import FilterError, RefusedError
from cluster.testing import LocalCluster
from tests.support.cluster.durable import HOME, QUICK, durable
from tests.support.cluster.faults import (
    connection_points_of,
    crash,
    cut,
    gauge,
    machine_of,
)
from tests.support.conversation import conversation
from tests.support.waiting import until
from tests.unit.connection_point.subscribing.support import sent_changes

AROUND = "near(lat, lon, $lat, $lon, 500)"
both_sessions = pytest.mark.parametrize("is_durable", [False, True])


def north(metres):
    return {"lat": 40 + metres / 111_195, "lon": -3.7}


async def publish(client, *values, **options):
    """Publish each value n with a position n metres to the north."""
    for n in values:
        await client.publish({"n": n, **north(n)}, **options)


async def take(stream, count):
    return [(await anext(stream)).attributes["n"] for _ in range(count)]


@both_sessions
@conversation
async def test_a_small_step_is_exact_and_needs_no_matcher(is_durable):
    async with LocalCluster(matchers=2) as cluster, cluster.connect("me", durable=is_durable) as me:
        await me.set_context(north(0))
        around = await me.subscribe(AROUND)
        changes = sent_changes(cluster)
        await publish(me, 510, -490)
        await me.set_context(north(200))
        await publish(me, -490, 710, 510)
        assert not changes
        await me.set_context(north(5000))
        await publish(me, 510, 5400)
        assert await take(around, 3) == [-490, 510, 5400]
        assert len(changes) == 2, "old or new, then new"


@conversation
async def test_names_left_out_stay_and_one_without_a_value_is_unknown():
    async with LocalCluster() as cluster, cluster.connect() as me:
        group = await me.subscribe_many(["n > $low", "not n > $high", "n > 0"])
        with pytest.raises(RefusedError, match=r"is every \$name set"):
            await me.fit(0)
        for change, ids in (({}, (2,)), ({"low": 1}, (0, 2)), ({"high": 9}, (0, 1, 2)), ({"low": None}, (1, 2))):
            await me.set_context(**change)
            await publish(me, 5)
            assert (await anext(group)).subscription_ids == ids
        assert me.context == {"high": 9}


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({"lat": 91}, r"subscription 0: the centre's latitude must be between -90 and 90 degrees \(\$lat = 91, "),
        ({"lon": "3 W"}, "longitude must be a number"),
        ({"lat": float("nan")}, r"\$lat: NaN"),
        ({"lat": [40]}, r"\$lat: .* not list"),
        ({"$lat": 1}, r"without the \$"),
        ({"note": "x" * 3000}, "more than 2048"),
        ({"note": "x" * 2025}, "more than 2048"),
    ],
)
@conversation
async def test_a_refused_change_changes_nothing(change, said):
    async with LocalCluster() as cluster, cluster.connect() as me:
        await me.set_context(north(0), low=0)
        around = await me.subscribe(f"{AROUND} and n > $low")
        with pytest.raises(FilterError, match=said):
            await me.set_context(change, low=100)
        await publish(me, 5)
        assert await take(around, 1) == [5]
        assert me.context == north(0) | {"low": 0}


@conversation
async def test_quick_changes_are_merged_and_a_bad_one_fails_alone():
    async with LocalCluster(access_points=2, matchers=2) as cluster, cluster.connect() as me:
        around = await me.subscribe(AROUND)
        changes = sent_changes(cluster)
        await asyncio.gather(*(me.set_context(north(1000 * step)) for step in range(600)))
        assert len(changes) < 600
        asked = north(0), north(7000), {"lat": 91}, {"other": 1}
        results = await asyncio.gather(*map(me.set_context, asked), return_exceptions=True)
        assert [one is None for one in results] == [True, True, False, True]
        await publish(me, 0, 7000)
        assert await take(around, 1) == [7000]


@conversation
async def test_old_and_new_together_may_be_twice_the_limit_of_a_filter():
    async with LocalCluster() as cluster, cluster.connect() as me:
        await me.set_context(n=1)
        large = await me.subscribe("n == $n and " + " and ".join(f"(missing a{at} or b{at} > 1)" for at in range(10)))
        await me.set_context(n=2)
        await publish(me, 1, 2)
        assert await take(large, 1) == [2]


@conversation
async def test_an_update_adds_and_removes_names_and_nothing_is_left_after_close():
    async with LocalCluster() as cluster, cluster.connect("me") as me:
        stream = await me.subscribe("n == 1")
        for text, value in (("n == $n", 2), ('n == 3 or s == "$n"', 1), ("n == $n or n == $n", 1)):
            await stream.update(text)
            await me.set_context(n=value)
            await publish(me, 1, 2, 3)
        assert await take(stream, 3) == [2, 3, 1]
        await stream.close()
        left = machine_of(cluster, HOME).parts.table.by_client_id["me"].context_filters
        assert (left.by_number, left.predicates) == ({}, {})


@conversation
async def test_a_client_without_names_has_no_check():
    async with LocalCluster() as cluster, cluster.connect("me") as me:
        await me.subscribe("price == '$five' and `$n` > 1")
        assert machine_of(cluster, HOME).parts.table.by_client_id["me"].context_filters is None


@both_sessions
@conversation
async def test_a_rule_reads_the_context_and_keeps_its_state(is_durable):
    async with LocalCluster() as cluster, cluster.connect("me", durable=is_durable) as me:
        await me.set_context(north(0), limit=10)
        alarm = await me.subscribe(AROUND, when="sum(n) > $limit", per="all")
        nearest = await me.subscribe(top=1, by="distance(lat, lon, $lat, $lon) asc", within=600)
        await publish(me, 6, 600, 7)
        await me.set_context(north(2000), limit=5000)
        await publish(me, 2001)
        told = [await anext(alarm) for _ in range(2)]
        assert [(one.what, one.attributes["n"]) for one in told] == [("entered", 7), ("left", 2001)]
        assert await take(nearest, 2) == [6, 2001]


@conversation
async def test_no_value_gets_past_the_permission():
    def users(receive):
        return {"roles": {"r": {"receive": receive, "publish": "all"}}, "users": {"u": {"role": "r"}}}

    async with LocalCluster(users=users("n < 3")) as cluster, cluster.connect(user="u") as me:
        with pytest.raises(FilterError, match="receives only n < 3"):
            await me.subscribe("n > 7 and x == $x")
        stream = await me.subscribe("n == $n")
        for value in (5, "1 or true", 2, 6):
            await me.set_context(n=value)
            await publish(me, 1, 2, 5, 6)
        await cluster.change_users(users("n > 3"))
        await publish(me, 2, 5, 6)
        await me.set_context(n=5)
        await publish(me, 5)
        assert await take(stream, 3) == [2, 6, 5]


@both_sessions
@conversation
async def test_retained_messages_at_a_new_location_are_delivered_once(is_durable):
    async with LocalCluster(connection_points=2) as cluster, cluster.connect(connection_point=1) as city:
        await publish(city, 9000, 3000, 600, 0, valid_for=600)
        async with cluster.connect("me", durable=is_durable, **QUICK) as me:
            await me.set_context(north(0))
            around = await me.subscribe(AROUND, initial="valid")
            assert await take(around, 1) == [0]
            await publish(city, 1, valid_for=600)
            for metres in (200, 3000, 200):
                await me.set_context(north(metres))
            assert await take(around, 3) == [1, 600, 3000]
            cut(cluster, me)
            await me.set_context(north(9000))
            while (last := await anext(around)).redelivered:
                pass
            assert (last.attributes["n"], last.initial) == (9000, True)


@both_sessions
@conversation
async def test_a_rule_processes_each_retained_reading_once(is_durable):
    async with LocalCluster() as cluster, cluster.connect("me", durable=is_durable) as me:
        await publish(me, 1, 2000, 4000, valid_for=600)
        total = await me.subscribe(AROUND, initial="valid", show="sum(n) as n")
        for metres in (0, 2000, 0, 4000):
            await me.set_context(north(metres))
        assert await take(total, 3) == [1, 2001, 6001]


@conversation
async def test_caught_up_returns_what_a_change_of_context_brings():
    async with LocalCluster() as cluster, cluster.connect(receive_window=1) as me:
        await publish(me, 1, 2, 3, 2000, 2001, valid_for=600)
        around = await me.subscribe(AROUND, initial="valid")
        for metres, expected in ((0, [1, 2, 3]), (10, []), (2000, [2000, 2001])):
            await me.set_context(north(metres))
            assert [one.attributes["n"] for one in await around.caught_up()] == expected


@both_sessions
@conversation
async def test_a_retained_message_at_a_new_location_follows_the_queued_values_of_its_key(is_durable):
    async with LocalCluster() as cluster, cluster.connect("me", durable=is_durable, receive_window=1) as me:
        await me.set_context(north(0))
        around = await me.subscribe(AROUND, initial="valid")
        await publish(me, 1, 2, 3, 2000, valid_for=600, key="bus")
        await me.set_context(north(2000))
        assert await take(around, 4) == [1, 2, 3, 2000]


@conversation
async def test_what_waits_in_the_queue_after_a_reconnect_does_not_come_twice():
    async with LocalCluster() as cluster, cluster.connect(receive_window=1, **QUICK) as me:
        await me.set_context(north(0))
        around = await me.subscribe(AROUND, initial="valid")
        cut(cluster, me)
        await publish(me, 1, 2, 3, valid_for=600)
        await me.set_context(north(10))
        await publish(me, 4)
        assert await take(around, 4) == [1, 2, 3, 4]


@conversation
async def test_what_stays_in_view_is_not_given_again_though_it_is_no_longer_tracked(monkeypatch):
    monkeypatch.setattr(filters, "REMEMBERED", 1)
    async with LocalCluster() as cluster, durable(cluster) as me:
        await publish(me, 1, 2, 3, 550, valid_for=600)
        around = await me.subscribe(AROUND, initial="valid")
        for metres in (0, 10, 100):
            await me.set_context(north(metres))
        assert await take(around, 4) == [1, 2, 3, 550]


@pytest.mark.parametrize("event", ["crash", "move"])
@conversation
async def test_a_durable_session_keeps_its_context_without_a_client(event):
    async with LocalCluster(connection_points=2) as cluster, cluster.connect(**QUICK) as city:
        async with durable(cluster, connection_point=event == "move") as me:
            await me.set_context(north(0))
            await me.subscribe(AROUND, initial="valid", only="n != $skip")
            await me.set_context(north(200), skip=7)
        if event == "crash":
            crash(cluster, HOME)
        else:
            await cluster.admin.scale(connection_points=1)
            await until(lambda: len(connection_points_of(cluster)) == 1)
        await publish(city, -400, 7, 3000, 650, valid_for=600)
        async with durable(cluster) as me:
            assert me.context == north(200) | {"skip": 7}
            around = await me.take_up(0)
            await me.set_context(north(3000))
            assert await take(around, 2) == [650, 3000]
            assert gauge(cluster, "subscriptions") == 1


@conversation
async def test_a_rule_that_has_moved_with_its_client_still_gets_retained_messages_at_a_new_location():
    async with LocalCluster(connection_points=2) as cluster, cluster.connect(connection_point=1) as me:
        await publish(me, 1, 2000, valid_for=600)
        await me.set_context(north(0))
        total = await me.subscribe(AROUND, initial="valid", show="sum(n) as n")
        assert await take(total, 1) == [1]
        await cluster.admin.scale(connection_points=1)
        await until(lambda: len(connection_points_of(cluster)) == 1)
        for metres in (10, 2000):
            await me.set_context(north(metres))
        assert await take(total, 1) == [2001]


@conversation
async def test_results_of_conditions_reach_only_the_filter_that_names_them():
    async with LocalCluster() as cluster, cluster.connect() as me:
        await me.define("total", "exists n", show="sum(n) as n")
        results, readings = await me.subscribe("condition == $name"), await me.subscribe("n > $low")
        await me.set_context(name="total", low=0)
        await publish(me, 5)
        assert (await anext(results)).subscription_ids == (results.id,)
        assert (await anext(readings)).subscription_ids == (readings.id,)


@conversation
async def test_why_explains_the_exact_filter_and_names_the_values():
    async with LocalCluster() as cluster, cluster.connect("me") as me:

        async def why():
            return await cluster.admin.why(north(600), client_id="me", number=0, publisher="me", sequence=1)

        await me.subscribe(AROUND)
        found = await why()
        assert (found["matches"], found["subscriber"]["subscription"]["context"]) == (False, {"lat": None, "lon": None})
        await me.set_context(north(0))
        await publish(me, 600)
        assert (await why())["delivery"]["code"] == "not_matching"
        await me.set_context(north(200))
        assert "before the client set its present context" in (await why())["delivery"]["detail"]


def test_the_blocking_client_sets_its_context():
    thread, cluster = LoopThread(), LocalCluster()

    async def start():
        return await (await cluster.__aenter__()).connect(reconnect=False)

    with BlockingClient(thread.run(start()), thread) as me:
        stream = me.subscribe("n between $low and $values")
        me.set_context({"low": 2}, values=3)
        me.publish_many({"n": n} for n in (1, 4, 2))
        assert (next(stream).attributes, me.context) == ({"n": 2}, {"low": 2, "values": 3})
        thread.run(cluster.__aexit__(None, None, None))
