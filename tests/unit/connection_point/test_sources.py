"""Sources and their interest, through the SDK and a LocalCluster."""

import asyncio
import logging
import re
from textwrap import indent

import pytest

from cluster.client import Interest
from cluster.config import ClientLimits, Config
from cluster.connection_point.interest import known_sources, own_sources, tracker
from cluster.errors import FilterError, RefusedError, RejectedError
from cluster.helpers.deadlines import SOON
from cluster.testing import LocalCluster
from tests.support import manual
from tests.support.cluster.faults import (
    connection_points_of,
    machine_of,
)
from tests.support.conversation import simulated
from tests.support.waiting import deadline


@pytest.fixture(autouse=True)
def short_delays(monkeypatch):
    monkeypatch.setattr(own_sources, "NARROW_MS", 0)
    monkeypatch.setattr(own_sources, "FILTER_GAP_MS", 0)


async def until(source, condition):
    async with deadline():
        async for interest in source:
            if condition(interest):
                return


async def asleep(source):
    await until(source, lambda interest: not interest.wanted)


@simulated
async def test_the_cupus_source_wakes_for_the_box_around_it_and_not_for_another():
    """CUPUS (Antonić et al. 2015, section 2.1): a sensor in Zagreb, and subscriptions for NO2 above 40."""
    async with (
        LocalCluster(connection_points=2) as cluster,
        cluster.connect("sensor") as sensor,
        cluster.connect("map", connection_point=1) as viewer,
    ):
        source = await sensor.advertise({"lat": 45.81302, "lon": 15.97781}, no2=float)
        assert source.interest == Interest(wanted=False, known=True)
        elsewhere = await viewer.subscribe("no2 > 40 and within(lat, lon, 45.70, 15.80, 45.75, 15.90)")
        await elsewhere.awake()
        assert await source.publish(no2=45) is None
        around = await viewer.subscribe("no2 > 40 and within(lat, lon, 45.81, 15.96, 45.82, 15.98)")
        await around.awake()
        assert await source.publish(no2=46)
        assert (await anext(around)).attributes == {"lat": 45.81302, "lon": 15.97781, "no2": 46}
        await around.close()
        await asleep(source)
        assert source.withheld == 1


@simulated
async def test_passive_and_own_subscriptions_wake_nobody_but_receive():
    async with LocalCluster() as cluster, cluster.connect("sensor") as sensor, cluster.connect("log") as log:
        passive = await log.subscribe("true", wakes=False)
        (listed,) = (await cluster.admin.clients("log"))["clients"][0]["filters"]
        explained = (await cluster.admin.why({}, client_id="log", number=listed["number"]))["subscriber"]
        assert [(one["policy"], one["wakes"]) for one in (listed, explained["subscription"])] == [("block", False)] * 2
        await sensor.subscribe("no2 > 0")
        source = await sensor.advertise(no2=(0, 400))
        assert not source.wanted
        await source.publish(no2=1, valid_for=60)
        assert (await anext(passive)).attributes == {"no2": 1}
        with pytest.raises(RefusedError, match="wakes no sources"):
            await passive.awake()
        await log.subscribe("no2 > 0")  # the same filter as the sensor's own
        await asyncio.wait_for(source.until_wanted(), 10)


@simulated
async def test_durable_sessions_count_while_offline_and_keep_wakes():
    async with LocalCluster(connection_points=2) as cluster, cluster.connect("sensor") as sensor:
        async with cluster.connect("archive", durable=True) as archive:
            await archive.subscribe("exists no2")
            await archive.subscribe("exists o3", wakes=False)
        await cluster.admin.scale(connection_points=1)
        assert (await sensor.advertise(no2=float)).wanted
        assert not (await sensor.advertise(o3=float)).wanted
        async with cluster.connect("archive", durable=True) as archive:
            resumed = await archive.subscribe("exists o3", wakes=False)
            assert (resumed.policy, list(archive.held.values())) == ("block", ["exists no2"])


@simulated
async def test_a_condition_wakes_its_input_and_a_shared_rule_too():
    async with LocalCluster() as cluster, cluster.connect("sensor") as sensor, cluster.connect("city") as city:
        no2, o3, other = [await sensor.advertise(topic=name, others=True) for name in ("no2", "o3", "other")]
        await city.define("high", 'topic == "no2"', when="value > 40", per="topic")
        await until(no2, lambda interest: interest.wanted)
        shared = await city.subscribe('topic == "o3"', when="value > 40", per="topic", shared=True)
        await shared.awake()
        assert (o3.wanted, other.wanted) == (True, False)


@simulated
async def test_a_reading_that_was_not_announced_is_rejected():
    async with LocalCluster() as cluster, cluster.connect() as sensor:
        source = await sensor.advertise({"station": 28, "wind": {"speed": (0, None)}}, no2=(0, 400), kind=["a", "b"])
        assert await source.publish({"wind": {"speed": 3}}) is None
        for reading, reason in [
            ({"o3": 1}, "not announced: o3"),
            ({"no2": 401}, "no2 is 401"),
            ({"kind": "c"}, "kind is 'c'"),
            ({"station": 29}, "station is 29"),
        ]:
            with pytest.raises(RejectedError, match=reason):
                await source.publish(reading)
        with pytest.raises(FilterError, match="announced attribute 'no2': a tuple is a range"):
            await sensor.advertise(no2=(1, 2, 3))
        with pytest.raises(ValueError, match="lease"):
            await sensor.advertise(no2=float, lease="2d")
        await source.close()
        with pytest.raises(RefusedError, match="closed"):
            await source.until_wanted()


@simulated
async def test_a_moving_source_is_wanted_in_the_subscribed_cell():
    async with LocalCluster() as cluster, cluster.connect("bus") as bus, cluster.connect("map") as viewer:
        await viewer.subscribe("near(lat, lon, 40.415, -3.705, 300)")
        source = await bus.advertise(line=27, lat=(40.45, 40.46), lon=(-3.71, -3.70))
        assert not source.wanted
        await source.move(lat=(40.41, 40.42))
        assert source.interest == Interest(wanted=True, known=True)
        assert [card.publisher for card in await viewer.sources("lat < 40.43").list()] == ["bus"]
        await source.move(lat=(40.45, 40.46))
        assert not source.wanted


@simulated
async def test_detail_merges_the_filters_of_all_connection_points():
    async with (
        LocalCluster(connection_points=2) as cluster,
        cluster.connect("edge") as edge,
        cluster.connect("a") as a,
        cluster.connect("b", connection_point=1) as b,
    ):
        source = await edge.advertise(house=7, others=True, detail=True)
        first = await a.subscribe("house == 7 and no2 > 40")
        await b.subscribe("house == 8")
        await (await b.subscribe("o3 > 100")).awake()
        await first.awake()
        assert source.interest.filter.text == "no2 > 40 or o3 > 100"
        assert [bool(await source.publish(no2=value)) for value in (40, 41)] == [False, True]
        await first.close()
        await until(source, lambda interest: interest.filter.text == "o3 > 100")


@simulated
async def test_fresh_retains_a_reading_of_a_sleeping_source():
    async with LocalCluster() as cluster, cluster.connect("sensor") as sensor, cluster.connect() as late:
        source = await sensor.advertise(no2=float, fresh="10m")
        await source.until_wanted()
        assert [bool(await source.publish(no2=value)) for value in (1, 2)] == [True, False]
        valid = await (await late.subscribe("exists no2", initial="valid")).caught_up()
        assert [one.attributes for one in valid] == [{"no2": 1}]


USERS = {
    "roles": {
        "sensor": {"set": {"station": "{user}"}, "publish": 'kind == "air"'},
        "blind": {"publish": "all", "interest": "none"},
        "district": {"receive": 'station == "s1"'},
    },
    "users": {"s1": {"role": "sensor"}, "s2": {"role": "sensor"}, "b": {"role": "blind"}, "d": {"role": "district"}},
}


@simulated
async def test_roles_apply_to_announcements_and_subscriptions(caplog):
    caplog.set_level(logging.WARNING, "kittiwake")
    async with LocalCluster(users=USERS) as cluster:
        s1, s2, blind, district = [await cluster.connect(name, user=name) for name in USERS["users"]]
        await district.subscribe("exists no2")
        first = await s1.advertise(kind="air", station="s2", no2=float, detail=True)
        assert first.interest == Interest(wanted=True, known=True)
        second = await s2.advertise(kind="air", station="s1", no2=float)
        assert not second.wanted
        await second.move(no2=(0, 5))
        assert second.interest == Interest(), "another answer within 10 s would allow probing"
        with pytest.raises(RefusedError, match="may publish none of the announced readings"):
            await second.move(kind="door")
        assert await second.publish(no2=1), "the old announcement stays"
        assert (await blind.advertise(o3=float)).interest == Interest()
        assert "lacks `interest: filter`" in caplog.text
        assert "has `interest: none`" in caplog.text
        for client in (s1, s2, blind, district):
            await client.close()


@simulated
async def test_sources_beyond_the_limits_are_always_wanted(caplog):
    config = Config(client_limits=ClientLimits(sources=2, cluster_sources=3))
    async with LocalCluster(config=config) as cluster, cluster.connect() as first, cluster.connect() as second:
        sources = [await client.advertise(no2=float) for client in (first, first, first, second, second)]
        assert [source.wanted for source in sources] == [False, False, True, False, True]
        assert "(client_limits.sources)" in caplog.text
        assert "(client_limits.cluster_sources)" in caplog.text
        with pytest.raises(RefusedError, match="may have 4096 bytes"):
            await first.advertise(name="x" * 5000)


@simulated
async def test_all_sources_wake_while_the_comparison_is_behind(monkeypatch):
    monkeypatch.setattr(known_sources, "BEHIND_MS", 0)
    async with LocalCluster() as cluster, cluster.connect() as sensor, cluster.connect() as viewer:
        asked, other = await sensor.advertise(station=1), await sensor.advertise(station=2)
        with monkeypatch.context() as stalled:
            stalled.setattr(known_sources.KnownSources, "_next_task", lambda *_: None)
            stalled.setattr(tracker, "Again", lambda: None)
            await (await viewer.subscribe("station == 1")).awake()
            assert (asked.wanted, other.wanted) == (True, True)
        await asleep(other)
        assert asked.wanted


@simulated
async def test_the_manuals_sensor_sleeps_and_wakes_as_stated():
    page = manual.page("reference/sources.md")
    loop, bus, *_ = manual.blocks(page, "python")
    wakes, sleeps = (
        re.findall("`(.+?)`", part) for part in re.search("wakes for (.+) It stays asleep (.+)", page).groups()
    )
    async with LocalCluster() as cluster, cluster.connect() as viewer:
        names = {"connect": lambda _, client_id: cluster.connect(client_id), "url": "", "asyncio": asyncio}
        names |= {"read_no2": lambda: 45, "client": viewer}
        exec(f"async def run():\n{indent(loop, '  ')}\nasync def ride():\n{indent(bus, '  ')}", names)
        await names["ride"]()
        await viewer.subscribe_many(sleeps)
        sensor = asyncio.create_task(names["run"]())
        point = machine_of(cluster, connection_points_of(cluster)[0])
        async for _, card in viewer.sources("station == 28"):
            assert card.publisher == "station-28"
            break
        assert point.gauges()["sources_wanted"] == 0
        assert (await anext(await viewer.subscribe_many(wakes))).attributes["no2"] == 45
        sensor.cancel()
        await asyncio.wait([sensor])


@simulated
async def test_awake_waits_for_a_sleeping_source_that_was_cut_off_until_it_returns():
    async with LocalCluster() as cluster, cluster.connect() as viewer:
        async with cluster.connect() as tidy:
            await tidy.advertise(station=1)
        lost = await cluster.connect("lost", reconnect=False)
        await lost.advertise(station=2)
        lost._channel.link.abort()
        await (await viewer.subscribe("station == 1")).awake(10)
        second = await viewer.subscribe("station == 2")
        with pytest.raises(TimeoutError):
            await second.awake(0.3)
        async with cluster.connect("lost") as returned:
            assert (await returned.advertise(station=2)).wanted
            await second.awake(10)


@simulated
async def test_a_connection_point_does_not_sleep_while_sources_wait_to_be_narrowed(monkeypatch):
    async with LocalCluster() as cluster, cluster.connect("sensor") as sensor, cluster.connect("map") as viewer:
        point = machine_of(cluster, connection_points_of(cluster)[0])
        subscription = await viewer.subscribe("exists no2")
        source = await sensor.advertise(no2=float)
        with monkeypatch.context() as patch:
            patch.setattr(tracker, "TICK_US", 0)
            await subscription.close()
            assert source.wanted
            assert point.deadline_ms() == SOON
        await asleep(source)
        assert point.parts.interest.deadline_ms() > SOON
