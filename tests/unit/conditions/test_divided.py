"""Conditions that are divided by key. `tests/sim/combined/` compares them with undivided ones under faults."""

import asyncio
import itertools
import random

import msgspec
import pytest

from actors.tools.commands.condition import _runs_on
from cluster.config import Config, Durable, FoldingSettings, Layers
from cluster.connection_point.conditions import running
from cluster.connection_point.inspection.limit_watch import _subject
from cluster.connection_point.migration.divisions import Division
from cluster.coordinator import divisions
from cluster.coordinator.divisions import next_division, parts_after
from cluster.messages import CONNECTION_POINT, Definition, Peer
from cluster.messages.conditions import Part, PartReport
from cluster.rules.bucket_homes import bucket_homes
from cluster.rules.keys import ALL_BUCKETS, BUCKETS, bucket_bit, key_of_values
from cluster.rules.parser import parse_rule
from cluster.rules.running import RunningRule
from cluster.testing import LocalCluster, local_cluster
from tests.support.cluster.barriers import keep_barriers_coming
from tests.support.cluster.faults import (
    gauge,
    machine_of,
)
from tests.support.conversation import simulated
from tests.support.rules.conditions import COUNT, HIGH, rest, take, valid
from tests.support.rules.replay import SECOND, arrival_of
from tests.support.waiting import deadline, until

STATIONS = range(40)


@pytest.fixture(autouse=True)
def _quickly(monkeypatch):
    monkeypatch.setattr(local_cluster, "TICK_S", 0.005)
    monkeypatch.setattr(running, "LOOK_MS", 5)
    monkeypatch.setattr(divisions, "PROPOSE_AGAIN_MS", 5)


def cluster_of(size, **folding):
    folding = FoldingSettings(**{"divide_keys": 10, **folding})
    return LocalCluster(config=Config(layers=Layers(connection_points=size), folding=folding))


async def divided(cluster, client, name, cores):
    """Wait until a condition is spread evenly. The readings raise no alarm, but show that there are many keys."""
    async with deadline():
        while True:
            (found,) = [one for one in await cluster.admin.conditions() if one["name"] == name]
            parts = cluster._assembly.coordinator._shared.stored.conditions[name].parts
            is_even = [one["share"] for one in found["spread"]] == [1 / cores] * cores
            if is_even and all(one.donor is None for one in parts):
                return found
            await client.publish_many({"station": -1 - one, "x": 0} for one in STATIONS)
            await asyncio.sleep(0.01)


@simulated
async def test_alarms_go_on_when_the_layer_grows_and_shrinks():
    async with cluster_of(1) as cluster, cluster.connect() as client:
        await client.define("high", HIGH)
        alarms = await client.subscribe("condition == 'high'")
        await client.publish_many({"station": one, "x": 9} for one in STATIONS)
        entered = await take(alarms, len(STATIONS))
        assert [one.number for one in entered] == [1 + one for one in STATIONS]
        assert _runs_on((await cluster.admin.conditions())[0]) == "1 core (the cluster has one connection point)"

        await cluster.admin.scale(connection_points=3)
        assert _runs_on(await divided(cluster, client, "high", 3)) == "3 cores"
        before = gauge(cluster, "folded"), gauge(cluster, "folded_divided")
        await client.publish_many({"station": one, "x": x} for x in (9, 0) for one in STATIONS)
        left = await take(alarms, len(STATIONS))
        assert sorted((one.per, one.what, one.publisher) for one in left) == [
            (one, "left", "condition/high") for one in STATIONS
        ]
        assert len({one.number for one in (*entered, *left)}) == 2 * len(STATIONS)
        assert len({one.instance for one in left}) == 3
        taken = gauge(cluster, "folded") - before[0], gauge(cluster, "folded_divided") - before[1]
        assert taken == (2 * len(STATIONS),) * 2, "each reading goes to one part"
        assert sorted((one.per, one.what) for one in await valid(client, "high")) == [(one, "left") for one in STATIONS]

        await client.publish_many({"station": one, "x": 9} for one in STATIONS)
        await take(alarms, len(STATIONS))
        await cluster.admin.scale(connection_points=2)
        await divided(cluster, client, "high", 2)
        await client.publish_many({"station": one, "x": 9} for one in STATIONS)
        assert await rest(alarms) == []

        await client.undefine("high")
        assert sorted((one.per, one.what) for one in await take(alarms, len(STATIONS))) == [
            (one, "left") for one in STATIONS
        ]
        assert (gauge(cluster, "durable_sessions"), gauge(cluster, "fold_rows")) == (0, 0)
        assert await valid(client, "high") == []


@simulated
async def test_barriers_do_not_prevent_a_division(monkeypatch):
    async with cluster_of(3) as cluster, cluster.connect() as client:
        keep_barriers_coming(monkeypatch)
        await client.define("high", HIGH)
        assert _runs_on(await divided(cluster, client, "high", 3)) == "3 cores"


@simulated
async def test_readings_that_arrive_while_the_state_is_on_its_way_count_once(monkeypatch):
    """They cause more results than the quota of a session allows."""
    waiting = []
    monkeypatch.setattr(Division, "may_send", lambda one: waiting.append(one))
    folding = FoldingSettings(divide_keys=10)
    config = Config(layers=Layers(connection_points=2), folding=folding, durable=Durable(queue_messages=30))
    async with LocalCluster(config=config) as cluster, cluster.connect() as client:
        await client.define("count", COUNT)
        counts = await client.subscribe("condition == 'count'")
        await client.publish_many({"station": one, "x": 1} for one in STATIONS)
        while not waiting:
            await asyncio.sleep(0.005)
        await client.publish_many({"station": one, "x": 1} for _ in range(4) for one in STATIONS)
        retiring = asyncio.create_task(client.retire(station=1))
        await asyncio.sleep(0.02)
        assert not retiring.done(), "the key may be among those on their way"
        monkeypatch.undo()
        found = await take(counts, 5 * len(STATIONS) + 1)
        assert await retiring == 1
        for station in STATIONS:
            own = [one.attributes.get("n") for one in found if one.per == station]
            assert own == [1, 2, 3, 4, 5] + [None] * (station == 1)


@simulated
async def test_the_donor_receives_its_former_keys_until_the_cut_is_on_disk(monkeypatch):
    cut, waiting = Division.cut, []
    async with cluster_of(2) as cluster, cluster.connect() as client:
        await client.define("count", COUNT)

        def cut_on_stalled_disks(*arguments):
            cut(*arguments)
            waiting.append(cluster._assembly.unsynced)
            cluster._assembly.unsynced = list

        async def receptions():
            before = gauge(cluster, "folded")
            await client.publish_many(({"station": one, "x": 1} for one in STATIONS), ack="none")
            await asyncio.sleep(0.2)
            return gauge(cluster, "folded") - before

        monkeypatch.setattr(Division, "cut", cut_on_stalled_disks)
        await receptions()
        await until(lambda: waiting)
        assert await receptions() == len(STATIONS), "a crash would undo the cut"
        cluster._assembly.unsynced = waiting[0]
        await divided(cluster, client, "count", 2)
        assert await receptions() == len(STATIONS), "each reading goes to one part"


@simulated
async def test_a_new_part_waits_for_the_earlier_results_of_its_keys(monkeypatch):
    async with cluster_of(1) as cluster, cluster.connect() as client:
        await client.define("count", COUNT)
        counts = await client.subscribe("condition == 'count'")
        (endpoint,) = machine_of(cluster, Peer(CONNECTION_POINT, 0))._conditions._endpoints.values()
        monkeypatch.setattr(endpoint.runner, "_has_credit", lambda _: False)
        await client.publish_many({"station": one, "x": 1} for one in STATIONS)
        await cluster.admin.scale(connection_points=2)
        while len((await cluster.admin.conditions())[0]["spread"]) < 2:
            await asyncio.sleep(0.005)
        await client.publish_many({"station": one, "x": 1} for one in STATIONS)
        await asyncio.sleep(0.05)
        assert await rest(counts) == []
        monkeypatch.setattr(endpoint.runner, "_has_credit", lambda _: True)
        await client.publish_many({"station": one, "x": 1} for one in STATIONS)
        found = await take(counts, 3 * len(STATIONS))
        assert all([one.attributes["n"] for one in found if one.per == station] == [1, 2, 3] for station in STATIONS)


@simulated
async def test_retiring_and_replacing_reach_all_parts():
    async with cluster_of(2) as cluster, cluster.connect() as client:
        await client.define("high", "x is number then when x > 5 per station, city")
        await client.publish_many({"city": one % 2, "station": one, "x": 9} for one in STATIONS)
        await divided(cluster, client, "high", 2)
        results = await client.subscribe("condition == 'high'")
        assert await client.retire(city=0, condition="high") == 1
        assert sorted(one.per for one in await take(results, 20)) == [(one, 0) for one in STATIONS[::2]]

        await client.define("high", HIGH, replace=True)
        assert [one.what for one in await take(results, 21)] == ["left"] * 20 + ["restarted"]
        assert gauge(cluster, "durable_sessions") == 1


@simulated
async def test_a_chain_of_divided_conditions_keeps_the_order_of_each_key():
    async with cluster_of(2) as cluster, cluster.connect() as client:
        await client.define("count", COUNT)
        await client.define("total", "n is number then show sum(n) as total per station", of="count")
        totals = await client.subscribe("condition == 'total' and station >= 0")
        for _ in range(3):
            await client.publish_many({"station": one, "x": 1} for one in STATIONS)
        for name in ("count", "total"):
            await divided(cluster, client, name, 2)
            await client.publish_many({"station": one, "x": 1} for one in STATIONS)
        found = await take(totals, 5 * len(STATIONS))
        for station in STATIONS:
            assert [one.attributes["total"] for one in found if one.per == station] == [1, 3, 6, 10, 15]


@simulated
async def test_why_and_warnings_take_all_parts_for_one_condition():
    async with cluster_of(3) as cluster, cluster.connect("wall") as client:
        await client.define("high", HIGH)
        await divided(cluster, client, "high", 3)
        await cluster.admin.scale(connection_points=2)  # one of them now has several parts
        await divided(cluster, client, "high", 2)
        alarms = await client.subscribe("condition == 'high'")
        async with cluster.connect("sensor") as sensor:
            await sensor.publish_many({"station": one, "x": 9} for one in STATIONS)
            entered = await take(alarms, len(STATIONS))
            async with cluster.connect("late") as late:
                await late.subscribe("condition == 'high'")
                for one in {one.instance: one for one in entered}.values():
                    reading = {"publisher": "sensor", "sequence": 1 + one.per}
                    found = await cluster.admin.why({"x": 9}, client_id="condition/high", **reading)
                    assert found["delivery"]["code"] == "folded"
                    assert _subject(found["subscriber"]["client_id"]) == "condition high"
                    result = {"publisher": one.publisher, "sequence": one.sequence}
                    found = await cluster.admin.why({"condition": "high"}, client_id="late", **result)
                    assert found["delivery"]["code"] == "before_subscription"


@simulated
async def test_a_new_part_keeps_the_permission_of_the_definer():
    users = {
        "roles": {"own": {"receive": "station < 20", "define": "own"}, "all": {"receive": "all", "publish": "all"}},
        "users": {"ana": {"role": "own"}, "city": {"role": "all"}},
    }
    config = Config(layers=Layers(connection_points=2), folding=FoldingSettings(divide_keys=10))
    async with (
        LocalCluster(config=config, users=users) as cluster,
        cluster.connect("ana/1", user="ana") as ana,
        cluster.connect("city/1", user="city") as city,
    ):
        await ana.define("ana/high", HIGH)
        await divided(cluster, city, "ana/high", 2)
        alarms = await city.subscribe("exists condition")
        await city.publish_many({"station": one, "x": 9} for one in STATIONS)
        assert sorted(one.per for one in await take(alarms, 20)) == list(range(20))

        users["roles"]["own"]["receive"] = "station < 15"
        await cluster.change_users(users)
        assert sorted(one.what for one in await take(alarms, 35)) == ["entered"] * 15 + ["left"] * 20
        users["users"]["ana"]["disabled"] = True
        await cluster.change_users(users)
        await cluster.admin.scale(connection_points=3)
        await divided(cluster, city, "ana/high", 3)
        await city.publish_many({"station": one, "x": x} for x in (0, 9) for one in STATIONS)
        users["users"]["ana"]["disabled"] = False
        await cluster.change_users(users)
        assert [one.what for one in await take(alarms, 30)] == ["left"] * 15 + ["entered"] * 15
        await city.publish_many({"station": one, "x": 0} for one in STATIONS)
        assert len({one.attributes["condition_scope"] for one in await take(alarms, 15)}) == 1


@pytest.mark.full
@simulated
async def test_an_edit_reaches_all_parts_while_the_layer_changes():
    async with cluster_of(2) as cluster, cluster.connect() as client:
        await client.define("high", HIGH)
        alarms = await client.subscribe("condition == 'high'")
        await client.publish_many({"station": one, "x": 10 + one} for one in STATIONS)
        await take(alarms, len(STATIONS))
        for first, cores in ((0, 3), (15, 2)):
            scaling = asyncio.create_task(cluster.admin.scale(connection_points=cores))
            for one in range(first, first + 15):
                await client.define(
                    "high", f"station != {one + 99} and x >= 0 then when x > {10 + one} per station", replace=True
                )
                assert [(end.what, end.per) for end in await take(alarms, 1)] == [("left", one)]
            await scaling
            await divided(cluster, client, "high", cores)
        assert sorted(one.per for one in await valid(client, "high") if one.what == "entered") == list(STATIONS[30:])


@simulated
async def test_the_list_explains_why_a_condition_runs_on_one_core():
    async with cluster_of(2) as cluster, cluster.connect() as client:
        await client.define("best", "x is number then top 3 by x desc within 1h")
        await client.define("brief", f"{HIGH} lifetime 1h")
        await client.define("few", "x is number then when x > 5 per x")
        await client.define("high", HIGH)
        await client.subscribe(f"{HIGH} shared")
        await divided(cluster, client, "high", 2)
        assert list(map(_runs_on, await cluster.admin.conditions())) == [
            "1 core (it needs all keys)",
            "1 core (it has a lifetime)",
            "1 core (it has fewer than 10 keys)",
            "2 cores",
            "1 core (it is a shared rule)",
        ]


def test_a_definition_of_an_earlier_release_has_no_parts():
    stored = [
        "high",
        "x is number",
        "when x > 5 per station",
        [],
        "defined",
        "",
        "",
        "all",
        1,
        False,
        "running",
        "",
        "",
    ]
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(stored), type=Definition).parts == ()


def test_the_buckets_of_stored_keys_never_change():
    keys = [("Retiro",), (1,), (1.0,), ("acme", 7)]
    assert [bucket_bit(key_of_values(one)).bit_length() - 1 for one in keys] == [42, 18, 18, 1]


def test_a_new_or_replaced_slot_moves_only_its_own_buckets():
    for size in range(1, 34):
        before = bucket_homes(range(size))
        assert all(new in (old, size) for old, new in zip(before, bucket_homes(range(size + 1)), strict=True))
        assert bucket_homes(range(1, size + 1)) == [slot or size for slot in before]


def test_proposals_even_out_any_sequence_of_sizes():
    rng, numbers = random.Random(1), itertools.count(1)
    parts, homes = (Part(0, ALL_BUCKETS),), {0: 0}
    for size in [2, 3, 4, 8, 5, 1, 64, *rng.choices(range(1, 10), k=10)]:
        homes = {number: slot if slot < size else rng.randrange(size) for number, slot in homes.items()}
        for _ in range(BUCKETS + 1):
            if (found := next_division(parts, homes, range(size))) is None:
                break
            part = Part(next(numbers), found[1], found[0])
            homes[part.number] = found[2]
            for event in ("given", "given", "published", "given"):
                parts = parts_after(parts, PartReport("c", 1, event, part))
        held = [sum(one.buckets.bit_count() for one in parts if homes[one.number] == slot) for slot in range(size)]
        assert max(held) - min(held) <= 1
        places = [homes[one.number] for bucket in range(BUCKETS) for one in parts if one.buckets >> bucket & 1]
        assert places == bucket_homes(range(size))
        assert (sum(held), sum(one.buckets for one in parts)) == (BUCKETS, ALL_BUCKETS)
        assert all(one.buckets for one in parts)


@pytest.mark.parametrize(
    "rule",
    [
        "when x > 4 lasting 3s silent 9s per k expect (0, 1, 2, 99)",
        "when mean(x, 5s) > 4 per k ordered",
        "show sum(x) every 4s per k at time late 3s",
        "at_most 2 within 5s per k",
    ],
)
@pytest.mark.parametrize("is_forwarded", [False, True])
def test_the_parts_of_a_rule_give_the_results_of_the_whole(rule, is_forwarded):
    def results(cut):
        rng, start_s, found = random.Random(2), 1_600_000_000, []
        running_rules = [RunningRule(parse_rule(rule), start_s * SECOND)]
        for number in range(60):
            now_s = start_s + number / 2
            if number == cut:
                state, size = running_rules[0].divide(ALL_BUCKETS // 3, 0), running_rules[0].size
                running_rules.append(RunningRule(parse_rule(rule), 0))
                running_rules[1].restore(state)
                running_rules[1].buckets = ALL_BUCKETS // 3
                assert running_rules[1].size > size / 8
            reading = {"k": rng.randrange(8), "x": rng.randrange(10), "time": now_s - rng.randrange(3)}
            reading |= {"edge.time": now_s - 1} if is_forwarded else {}
            for running_rule in running_rules:
                found += running_rule.advance(int((now_s - 2) * SECOND))
                found += running_rule.take(arrival_of(number, now_s, reading), reading, int(now_s * SECOND))
        found += [one for running_rule in running_rules for one in running_rule.finish((start_s + 100) * SECOND)]
        return [
            (one.key, one.what, one.at_us, one.values, one.arrival) for one in sorted(found, key=lambda one: one.key)
        ]

    assert results(25) == results(None) != []
