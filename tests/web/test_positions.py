"""The map and the console show where a device is, and an upgrade shows the public no further position.

`MAP_SCREENSHOTS` names a folder for pictures of the page.
"""

import contextlib
import random
import re
import sqlite3
import time

import aiohttp
import msgspec
import pytest
from playwright.async_api import expect

from actors.services.web.console.devices import index as device_index
from actors.services.web.console.devices import record, scanning
from actors.services.web.history import index
from actors.services.web.history.timelines import Selection, Timeline
from actors.services.web.portal.positions import POSITION
from actors.services.web.portal.recency import ROLLOVER_S, DeviceClocks
from cluster.helpers import log_once
from cluster.output.rows import Row, table_of
from cluster.readings.reading import ReadingColumns
from tests.support.waiting import deadline
from tests.support.web.browser import accessibility_findings, opened
from tests.support.web.history import merge_journal
from tests.web.city_support import MARKERS, city, photograph
from tests.web.console_site import console_of
from tests.web.fleet_site import fleet_of, json_when, truck
from tests.web.support import STORED, asking, check_screen, frame_with, store

NOW = 1_800_000_000


def at(station, time_s, lat, lon=25, **others):
    return {"station": station, "time": time_s, "lat": lat, "lon": lon, **others}


async def places_become(websocket, wanted):
    """Read frames until the stations, also those without the quantity, have these latitudes. Return the last frame."""
    shown, frame = {}, None
    with contextlib.suppress(TimeoutError):
        async with deadline():
            while shown != wanted:
                frame = await frame_with(websocket, "clock")
                shown |= {row[0]: row[1] for key in ("others", "moved", "all", "new") for row in frame.get(key, ())}
    assert shown == wanted
    return frame


async def latitudes(http, station):
    track = await json_when(http, f"/track?station={station}", lambda one: not one["filling"])
    return [lat for _, lat, _ in track["positions"]]


async def offered(http):
    return [one["name"] for one in (await (await http.get("/about")).json())["quantities"]]


def mixed_fleet(now):
    van = [at("van", now - 30, 60, speed=30), at("van", now - 20, 61), at("van", now - 10, 5.3e-6, 1.07e-5, speed=0)]
    return [*van, at("cow", now, 62, battery=90), at("bus", now, "63.5", "25", speed=9)]


@pytest.mark.parametrize("source", ["valid", "stored"])
@pytest.mark.parametrize(
    ("setting", "shown"),
    [
        (None, {"van": [60], "bus": []}),
        ("with_quantity", {"van": [60], "bus": []}),
        ("known_devices", {"van": [60, 61], "bus": [63.5]}),
        ("all", {"van": [60, 61], "bus": [63.5], "cow": [62]}),
    ],
)
async def test_the_public_sees_more_only_by_a_setting(tmp_path, caplog, monkeypatch, source, setting, shown):
    monkeypatch.setattr(log_once, "_logged", set())
    readings = mixed_fleet(int(time.time()))
    stored = readings if source == "stored" else ()
    web = {"quantities": ["speed"], "positions": setting}
    async with city(tmp_path, (), stored, **web) as (url, publisher), aiohttp.ClientSession(url) as http:
        for name in ("van", "bus", "cow"):
            assert await latitudes(http, name) == (shown.get(name, []) if stored else [])
        for number, one in enumerate(() if stored else readings):
            await publisher.publish(one, valid_for=600, key=str(number))
        async with await asking(http, "speed") as websocket:
            await places_become(websocket, {name: way[-1] if way else None for name, way in shown.items()})
        assert await offered(http) == ["speed", *[POSITION] * ("cow" in shown)]
        async with await asking(http, "speed") as websocket:
            assert ("cow" in str(await frame_with(websocket, "all"))) == ("cow" in shown)
        if "cow" not in shown:
            async with await asking(http, POSITION) as websocket:
                async for message in websocket:
                    assert "picture" not in message.json()
    assert ("web.positions" in caplog.text) == (setting is None)


@pytest.mark.full
async def test_a_customer_sees_its_own_positions_and_the_public_none_from_a_shared_history(tmp_path):
    index.prepare(tmp_path / "history" / "earlier.sqlite", ["temp"])
    sent = [truck(name, 4, lat=50) for name in ("acme-1", "city-1")]
    sent += [
        {"truck": "acme-1", "customer": owner, "lat": lat, "lon": 11} for owner, lat in (("acme", 51), ("bolt", 59))
    ]
    sent += [{"truck": name, "customer": "city", "lat": 52, "lon": 11} for name in ("city-1", "city-2")]
    async with fleet_of(tmp_path, STORED) as fleet:
        for number, one in enumerate(sent):
            await fleet.boss.publish(one | {"time": int(time.time()) - 60 + number}, valid_for=600, key=str(number))
        for user, wanted in (
            ("boss", {"acme-1": 51, "acme-1 (2)": 59, "city-1": 52, "city-2": 52}),
            ("acme", {"acme-1": 51}),
            ("portal", {"city-1": 52, "city-2": 52}),
            (None, {"city-1": 50}),
        ):
            http = await fleet.visitor(user)
            async with await asking(http, "temp") as websocket:
                await places_become(websocket, wanted)
            for name, lat in wanted.items() if user != "portal" else ():  # its role has no `past`
                path = f"/track?station={name}"
                await json_when(http, path, lambda one, lat=lat: [each[1] for each in one["positions"][-1:]] == [lat])
            if user in ("acme", None):
                assert await latitudes(http, "city-2") == []
                assert (POSITION in await offered(http)) == bool(user)


async def test_a_history_of_the_last_release_keeps_its_tracks_and_gains_the_other_positions(tmp_path):
    now = int(time.time())
    async with (
        city(tmp_path, (), mixed_fleet(now), quantities=["speed"]) as (url, _),
        aiohttp.ClientSession(url) as http,
    ):
        assert await latitudes(http, "van") == [60]
    merge_journal(tmp_path)
    with contextlib.closing(sqlite3.connect(next(tmp_path.glob("history/*.sqlite")))) as database, database:
        database.execute("update timeline set quantity = '' where quantity like 'with %'")
        database.execute("delete from report where timeline in (select id from timeline where quantity != '')")
        database.execute("delete from timeline where quantity != ''")
        database.execute("delete from quantity where name != 'speed'")
        database.execute("insert into report select id, ?, '[59.0,25.0]', 1 from timeline", (1000 * (now - 99),))
    async with city(tmp_path, quantities=["speed"], positions="all") as (url, _), aiohttp.ClientSession(url) as http:
        assert await latitudes(http, "van") == [59, 60, 61]


async def test_a_wrong_clock_or_a_backlog_does_not_hold_the_marker(tmp_path):
    now = int(time.time())
    stored = [at("old", now - ROLLOVER_S - age_s, lat, speed=1) for age_s, lat in ((20, 1), (10, 2))]
    stored += [at("van", now - 60, 60, speed=1), at("van", now + 1800, 61, speed=2)]
    async with city(tmp_path, (), stored, quantities=["speed"]) as (url, publisher), aiohttp.ClientSession(url) as http:
        assert await latitudes(http, "old") == [1, 2]
        async with await asking(http, "speed") as websocket:
            frame = await places_become(websocket, {"old": 2, "van": 61})
            assert frame["clock"] <= time.time()
            assert next(row[3] for row in frame["all"] if row[0] == "old") == now - 10
            await publisher.publish(at("van", int(time.time()), 62, speed=3))
            assert (await places_become(websocket, {"van": 62}))["new"][0][5] == 3


def test_a_replay_of_the_year_of_the_rollover_keeps_its_dates():
    clocks = DeviceClocks(ReadingColumns())
    for hours in range(-48, 48):
        time_s = NOW - ROLLOVER_S + 3600 * hours
        assert clocks.taken_s("station", at("station", time_s, 40), NOW) == time_s
    assert clocks.taken_s("tracker", at("tracker", NOW - ROLLOVER_S - 5, 40), NOW) == NOW - 5


def test_a_batch_from_the_future_keeps_its_order():
    clocks = DeviceClocks(ReadingColumns())
    times = [round(1000 * clocks.taken_s("van", {"time": NOW + ahead_s}, NOW)) for ahead_s in range(600, 900)]
    assert times == sorted(set(times))


@pytest.mark.parametrize("seed", range(4))
def test_the_console_keeps_the_newest_position_in_any_order(tmp_path, seed):
    rng = random.Random(seed)
    sent = [
        at("van", NOW - 90, 59),
        at("van", NOW - 9, "60.5", "25"),
        at("van", NOW - 5, 0, 0),
        at("van", NOW, 61, 181),
    ]
    sent += [at("van", NOW - 5 * 3600, 58), {"station": "van", "speed": 3}, at("old", NOW - ROLLOVER_S, 1)]
    rng.shuffle(sent)
    rows = [Row(0, 1, "p", 1, n, None, us := (NOW + n) * 10**6, us, one, [], []) for n, one in enumerate(sent)]
    for number, steps in enumerate(([rows], [[one] for one in rows[::-1]])):
        with device_index.transaction(tmp_path / "history" / f"{number}.sqlite", writes=True) as devices:
            for step in steps:
                (batch,) = table_of(0, step).to_batches()
                devices.add(scanning.sightings_in([scanning.with_devices(batch, ["station"])], ReadingColumns()))
            van, old = devices.device("van").fix, devices.device("old").fix
            assert (van.time_s, van.latitude, van.longitude, old.time_s) == (NOW - 9, 60.5, 25, NOW)


def test_a_device_record_of_the_last_release_has_its_last_coordinates():
    former = record.Device("van", 9, values={"lat": (60, 9), "lon": (25, 9)})
    stored = msgspec.msgpack.encode(msgspec.to_builtins(former)[:16])
    assert msgspec.msgpack.decode(stored, type=record.Device).position(ReadingColumns()) == (9, 9, 60, 25)


def test_lost_fixes_that_an_earlier_release_has_stored_are_no_positions(tmp_path):
    lost, key = (5.3e-6, 1.07e-5), Timeline("position", "", "van")
    assert record.Device("van", 9, fix=record.Fix(9, 9, *lost)).position(ReadingColumns()) is None
    index.prepare(path := tmp_path / "index.sqlite", ["speed"])
    with index.transaction(path, writes=True) as history:
        history.timelines.add({key: {1: (60, 25), 2: lost, 3: (60, 25), 4: (61, 25), 5: (-90, -180)}}, 99)
        history.merge()
        history.database.execute("pragma user_version = 2")
    index.prepare(path, ["speed"])
    with index.transaction(path) as history:
        assert history.timelines.sample([Selection(key)], 0, 9, 99) == [(1, [60, 25]), (4, [61, 25])]
        assert history.timelines.newest(key) == [(4, [61, 25])]


@pytest.mark.slow
async def test_a_herd_of_2000_without_a_quantity_is_on_the_map(tmp_path, browser):
    rng, now = random.Random(1), int(time.time())
    herd = [at(f"cow-{n}", now, rng.gauss(60.5, 0.2), rng.gauss(25, 0.5), battery=80) for n in range(2000)]
    async with city(tmp_path, herd, positions="all") as (url, publisher), opened(browser, url) as page:
        await expect(page.locator("#sentence")).to_have_text("2,000 devices are reporting")
        await expect(page.get_by_role("group", name="Quantity").get_by_role("button")).to_have_text(["Position"])
        await expect(page.locator(".credit")).to_contain_text("A group")
        await photograph(page, "herd")
        assert sum(one["count"] for one in await page.evaluate(MARKERS)) == 2000
        await page.get_by_role("searchbox").fill("cow-7")
        await page.keyboard.press("Enter")
        await publisher.publish(at("cow-7", now + 1, 60.25, 25.5))
        await expect(page.locator(".position")).to_contain_text("At 60.25000, 25.50000")
        await photograph(page, "cow")
        assert await accessibility_findings(page) == []


@pytest.mark.slow
async def test_a_lost_fix_and_a_late_backlog_leave_the_marker_among_2000_vehicles(tmp_path, browser):
    rng, now = random.Random(2), int(time.time())
    fleet = [at(f"bus-{n}", now, rng.gauss(60.2, 0.05), rng.gauss(25, 0.1), speed=n % 80) for n in range(1999)]
    stored = [at("van", now - 1200 + 30 * n, 60.1 + n / 200, 24.9 + n**2 / 4000, speed=99) for n in range(21)]
    async with city(tmp_path, fleet, stored, quantities=["speed"]) as (url, publisher), opened(browser, url) as page:
        await expect(page.locator(".row", has_text="bus-79").first).to_be_visible()
        await publisher.publish_many([at("van", now - 30 * n, 0, 0, speed=98) for n in range(19, -1, -1)])
        van = page.locator(".row[value=van]")
        await expect(van).to_contain_text("last fix 10 minutes ago")
        await photograph(page, "fleet")
        await van.click()
        await expect(page.locator(".pin .selected")).to_contain_class("lost")
        await publisher.publish_many([at("van", now - 5 * 3600, 59, speed=1), at("van", now + 1, 91, 181, speed=97)])
        await expect(page.locator(".headline .disc")).to_have_text("97")
        await expect(page.locator(".position")).to_have_text("At 60.20000, 25.00000, 10 minutes ago")
        await photograph(page, "lost-fix")


@pytest.mark.slow
@pytest.mark.parametrize("ships", [3, 300])
async def test_a_track_across_180_degrees_takes_the_short_way(tmp_path, browser, ships):
    rng, now = random.Random(3), int(time.time())
    way = [at("ferry", now - 600 * (40 - n), -18 + n / 20, (358 + n / 10) % 360 - 180, speed=12) for n in range(41)]
    others = [
        at(f"ship-{n}", now, rng.uniform(-20, -15), (-1) ** n * rng.uniform(176, 180), speed=5) for n in range(ships)
    ]
    async with city(tmp_path, others, way, quantities=["speed"]) as (url, _), opened(browser, url) as page:
        await expect(page.locator("#sentence")).to_contain_text(f"{ships + 1} devices")
        await photograph(page, f"pacific-{ships}")
        await page.locator(".row[value=ferry]").click()
        track = page.locator("#map .track")
        await expect(track).to_have_attribute("d", re.compile("L"))
        await photograph(page, f"ferry-{ships}")
        points = (await track.get_attribute("d")).removeprefix("M").split("L")
        eastings = [float(point.split()[0]) for point in points]
        assert eastings == sorted(eastings)
        box = await track.bounding_box()
        assert 1 < box["width"] / box["height"] < 3


@pytest.mark.slow
async def test_the_console_shows_the_last_known_position(tmp_path, browser):
    now = int(time.time())
    sent = [at("van", now - 600, "60.17", "24.94"), at("van", now - 5 * 3600, 59), at("van", now, 1e-5, 0, speed=3)]
    store(tmp_path, [(30 - number, one) for number, one in enumerate(sent)])
    async with console_of(tmp_path) as console, opened(browser, f"{console.url}/cluster#{console.key}") as page:
        await page.get_by_role("navigation").get_by_role("link", name="Devices").click()
        await expect(page.locator(".attributes")).to_contain_text("position 60.17000, 24.94000 (10 min")
        await photograph(page, "devices")
        await page.get_by_role("link", name="van").click()
        await expect(page.get_by_role("main")).to_contain_text("Its last known position is 60.17000, 24.94000")
        await photograph(page, "device")
        await check_screen(page)
