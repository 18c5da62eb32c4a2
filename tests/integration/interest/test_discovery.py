"""Listing and selecting sources with real clients, against a whole cluster in this process."""

import ast
import asyncio
import contextlib
import json
import re

import pytest
from click.testing import CliRunner

from actors.cli import main
from actors.tools.commands import sources as command
from bench.common.servers import unused_port
from cluster.client import connect, connect_sync, discovery, selecting
from cluster.connection_point.channel import PeerChannel
from cluster.connection_point.interest import own_sources
from cluster.errors import FilterError
from cluster.testing import LocalCluster
from tests.support import manual
from tests.support.brokers.edge import edge_broker
from tests.support.conversation import conversation
from tests.support.waiting import until

CELL = "cell(lat, lon, 1000)"
HERE, THERE = {"lat": 40.421, "lon": -3.711}, {"lat": 40.521, "lon": -3.711}


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(discovery, "POLL_S", 0.01)
    monkeypatch.setattr(selecting, "POLL_S", 0.01)


async def announce(client, station, place=HERE, **details):
    source = await client.advertise({"station": station, **place}, no2=(0, 400))
    await source.describe(**details)
    return source


async def selects(subscription, *stations):
    await until(lambda: f"station in ({', '.join(map(str, stations))})" in subscription.filter)
    assert sorted(card.fixed["station"] for card in subscription.selected) == list(stations)


@conversation
async def test_changes_are_followed_across_connection_points_and_reach_no_subscription():
    async with LocalCluster(connection_points=2) as cluster, cluster.connect() as watcher:
        everything = await watcher.subscribe()
        changes = aiter(watcher.sources("exists no2 and lat < 40.5"))
        async with cluster.connect("bus", connection_point=1) as bus:
            source = await bus.advertise({"station": 1, **HERE}, no2=(0, 400))
            what, card = await anext(changes)
            assert (what, card.publisher, card.fixed) == ("added", "bus", {"station": 1, **HERE})
            await source.describe(battery=80, mode="eco")
            assert (await anext(changes)).card.details == {"battery": 80, "mode": "eco"}
            await source.describe(mode=None)
            what, card = await anext(changes)
            assert (what, card.details) == ("changed", {"battery": 80})
            with pytest.raises(ValueError, match="the limit is 512"):
                await source.describe(note="x" * 600)
            await source.move(THERE)
            assert (await anext(changes)).what == "removed"
            await source.move(HERE)
            assert (await anext(changes)).card.details == {"battery": 80}
            await bus.publish({"first": True})
        assert (await anext(changes)).what == "removed"
        assert (await anext(everything)).attributes == {"first": True}
    assert await anext(changes, None) is None


@conversation
async def test_a_customer_lists_only_its_own_sources():
    roles = {"customer": {"publish": "all", "set": {"owner": "{user}"}, "receive": 'owner == "{user}"'}}
    users = {"roles": roles, "users": {name: {"role": "customer"} for name in "ab"}}
    async with LocalCluster(users=users) as cluster, cluster.connect(user="a") as a, cluster.connect(user="b") as b:
        await announce(b, 2, owner="a")
        await announce(a, 1)
        assert [card.fixed["station"] for card in await a.sources().list()] == [1]
        assert [card.fixed["station"] for card in await b.sources().list()] == [2]


@conversation
async def test_only_the_best_of_each_cell_wake_and_a_vacancy_is_filled():
    async with LocalCluster(connection_points=2) as cluster, cluster.connect(connection_point=1) as lab:
        sensors = await cluster.connect()
        sources = [await announce(sensors, n, HERE if n < 4 else THERE, battery=10 * n) for n in range(5)]
        await until(lambda: not any(source.wanted for source in sources))
        cells = await lab.subscribe("exists no2", sources=2, per=CELL, prefer="battery desc")
        await cells.awake()
        assert [source.wanted for source in sources] == [False, False, True, True, True]
        for source in sources:
            await source.publish(no2=1)
        assert [(await anext(cells)).attributes["station"] for _ in range(3)] == [2, 3, 4]

        await sources[3].close()
        await selects(cells, 1, 2, 4)
        await sources[1].until_wanted()
        await sources[2].move(THERE)
        await selects(cells, 0, 1, 2, 4)
        await cells.update("exists no2 and lat > 40.5")
        await selects(cells, 2, 4)
        await cells.close()
        await asyncio.wait([cells._task])  # type: ignore[attr-defined]
        await sensors.close()


@pytest.mark.full
@conversation
async def test_the_rotation_uses_the_battery_level_in_the_readings():
    async with LocalCluster() as cluster, cluster.connect() as lab, cluster.connect() as sensors:
        sources = [await sensors.advertise({"station": n}, battery=(0, 100)) for n in range(2)]
        for source, battery in zip(sources, (90, 50), strict=True):
            await source.describe(battery=battery)
        await until(lambda: not any(source.wanted for source in sources))
        one = await lab.subscribe(sources=1, prefer="battery desc", rotate=1)
        await selects(one, 0)
        await one.awake()
        await sources[0].publish(battery=40)  # it stays unread, so the source does not count as silent
        await selects(one, 1)


@conversation
async def test_the_selection_follows_the_context_and_survives_the_loss_of_its_connection_point():
    async with (
        LocalCluster(connection_points=2) as cluster,
        cluster.connect() as sensors,
        cluster.connect(connection_point=1) as car,
    ):
        around = await car.subscribe("near(lat, lon, $lat, $lon, 500)", sources=1)
        await announce(sensors, 1, HERE)
        there = await announce(sensors, 2, THERE)
        await car.set_context(HERE)
        await selects(around, 1)
        await cluster.admin.scale(connection_points=1)
        await car.set_context(THERE)
        await selects(around, 2)
        await there.until_wanted()
        await there.publish(no2=7)
        assert (await anext(around)).attributes["no2"] == 7


@pytest.mark.full
@conversation
async def test_the_details_and_the_selection_come_back_after_a_restart_of_the_broker(tmp_path):
    port = {"port": unused_port()}
    async with contextlib.AsyncExitStack() as clients:
        async with edge_broker(tmp_path, client_port=port) as broker:
            lab, sensors = [await clients.enter_async_context(connect(broker.url)) for _ in range(2)]
            sources = [await announce(sensors, n, battery=n) for n in range(3)]
            best = await lab.subscribe("exists no2", sources=1, prefer="battery desc")
        await sources[2].close()
        async with edge_broker(tmp_path, client_port=port):
            await until(lambda: [card.number for card in best.selected] == [1])
            await selects(best, 1)
            await sources[1].until_wanted()
            for source in sources[:2]:
                await source.publish(no2=1)
            assert (await anext(best)).attributes["station"] == 1
            await clients.aclose()


@conversation
async def test_a_durable_session_resumes_its_selection_and_its_rule():
    keywords = {"sources": 1, "per": CELL, "show": "count()"}
    async with LocalCluster() as cluster, cluster.connect() as sensors:
        first = await announce(sensors, 1)
        async with cluster.connect("lab", durable=True) as lab:
            await (await lab.subscribe("exists no2", **keywords)).awake()
        await first.publish(no2=1)
        await first.close()
        second = await announce(sensors, 2)
        async with cluster.connect("lab", durable=True) as lab:
            counts = await lab.subscribe("exists no2", **keywords)
            assert not lab.held
            await selects(counts, 2)
            await second.until_wanted()
            await second.publish(no2=1)
            assert [(await anext(counts)).attributes["count"] for _ in range(2)] == [1, 2]


@conversation
async def test_what_cannot_be_selected_is_reported(caplog):
    async with LocalCluster() as cluster, cluster.connect() as lab, cluster.connect("sensors") as sensors:
        for number in range(10):
            await sensors.advertise({"station": str(number) * 1000}, no2=float)
        await sensors.advertise(no2=float)
        subscription = await lab.subscribe("exists no2", sources=10)
        assert subscription.filter == "((exists no2))"
        assert "do not fit into a filter" in caplog.text
        assert "are never selected (such as sensors)" in caplog.text
        for keywords in ({"since": "1h"}, {"show": "count()", "shared": True}, {"prefer": "best"}, {"rotat": 5}):
            with pytest.raises(FilterError):
                await lab.subscribe("exists no2", sources=1, **keywords)


@conversation
async def test_the_commands_and_the_blocking_client(tmp_path):
    async def run(*words):
        return await asyncio.to_thread(CliRunner().invoke, main, ["sources", "--url", broker.url, *words])

    def blocking():
        with connect_sync(broker.url) as client:
            client.advertise({"station": 3}, o3=float).describe(battery=5)
            return [card.details for card in client.sources("exists o3")], client.subscribe(
                "lat > 0", sources=1
            ).selected

    async with edge_broker(tmp_path) as broker, connect(broker.url, client_id="roof") as client:
        await announce(client, 1, {"lat": 1, "lon": 1}, note="a\x9bb")
        await announce(client, 2, {})
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(
                command, "run", lambda coroutine: asyncio.run(coroutine(None))
            )  # signals need the main thread
            result = await run("station == 1")
            assert result.stdout == (
                'roof  lat == 1 and lon == 1 and no2 between 0 and 400 and station == 1  {"note":"a\\x9bb"}\n'
            )
            assert [one["fixed"]["station"] for one in json.loads((await run("--json")).stdout)] == [1, 2]
            result = await run("--gaps", "0, 0, 8, 8", "--levels", "2")
            assert result.stdout == "4,0,8,4\n4,4,8,8\n0,4,4,8\n"
            assert result.stderr == "3 gaps, 75 % of the area; 2 sources, of which 1 without a position\n"
            result = await run("exists o3", "--gaps", "-1,2,3,4", "--json")
            assert json.loads(result.stdout)["coordinates"] == [[[[2, -1], [4, -1], [4, 3], [2, 3], [2, -1]]]]
            for area in ("1,2,3", "3,0,1,5", "0,0,nan,1", "madrid"):
                assert (await run("--gaps", area)).exit_code == 2
        details, selected = await asyncio.to_thread(blocking)
        assert (details, [card.publisher for card in selected]) == ([{"battery": 5}], ["roof"])


@conversation
async def test_the_examples_of_the_manual(capsys):
    page = manual.page("reference/sources.md").partition("\n## List sources\n")[2]
    async with LocalCluster() as cluster, cluster.connect("roof") as client:
        for block in manual.blocks(page, "python"):
            await eval(compile(block, "example", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), {"client": client})
    assert capsys.readouterr().out == re.search(r"print\(.*  # (.*\n)", page)[1] + "['roof']\n"
    line, _, output = manual.blocks(page, "console")[0].partition("\n")
    assert CliRunner().invoke(main, line.removeprefix("$ kittiwake ")).stdout == output


@conversation
async def test_the_first_listing_waits_for_the_sources_of_the_other_connection_points(monkeypatch):
    """A restarted connection point serves clients while the announcements are still on their way to it."""
    monkeypatch.setattr(own_sources, "REPLY_MS", 0)
    async with (
        LocalCluster(connection_points=2) as cluster,
        cluster.connect() as sensor,
        cluster.connect(connection_point=1) as watcher,
    ):
        with monkeypatch.context() as cut:
            cut.setattr(PeerChannel, "_is_open", lambda *_: False)
            await announce(sensor, 1)
            listing = asyncio.create_task(watcher.sources().list())
            await sensor.publish({"round": "trip"})
            await (await sensor.subscribe()).close()
        assert [card.fixed["station"] for card in await listing] == [1]


@conversation
async def test_sources_that_cannot_be_distinguished_are_reported(caplog):
    async with LocalCluster() as cluster, cluster.connect() as a, cluster.connect() as b, cluster.connect() as city:
        for sensor in (a, b):
            await sensor.advertise(kind="air", no2=float)
        await city.subscribe("exists no2", sources=1)
    assert "wake or sleep together (such as those with kind 'air'" in caplog.text
