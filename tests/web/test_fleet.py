"""Tests the map with a fleet: bands and groups, true times, tracks, states, search and the word for a station."""

import contextlib
import random
import sqlite3
import time
from datetime import UTC, datetime
from itertools import groupby

import aiohttp
import pytest
import yaml
from playwright.async_api import expect

from actors.services.web.history import index
from actors.services.web.history.devices import crossings_of
from actors.services.web.history.timelines import Selection, Timeline
from actors.services.web.portal.series import Bounds, Measurement, StationSeries
from cluster.config import config_from
from cluster.readings.limits import limits_from
from tests.support.manual import blocks
from tests.support.manual import page as manual_page
from tests.support.web.browser import accessibility_findings, opened
from tests.support.web.history import config_of, merge_journal, public_history, reading, write
from tests.web import trucks
from tests.web.city_support import FITS, city
from tests.web.fleet_site import fleet_of, json_when, truck
from tests.web.support import STORED

HOUR_MS, DAY_MS = index.HOUR_MS, index.DAY_MS
DOOR = Timeline("state", "door", "a")


@pytest.mark.slow
async def test_a_fleet_in_the_browser(tmp_path, browser):
    now, numbers = int(time.time()), [1, 3, 5, 10, 12]
    stored = trucks.past(numbers, now, 3 * 3600) + trucks.past([2], now - 600, 600)
    valid = [trucks.report(number, now, 0) for number in numbers]
    async with city(tmp_path, valid, stored, **trucks.settings(tmp_path)) as (url, publisher):
        async with aiohttp.ClientSession(url) as http:
            await json_when(http, "/track?station=truck-2", lambda track: track["positions"])
        async with opened(browser, url) as page:
            await expect(page.locator("h1, h2")).to_have_text(["Trucks, live", "2 of 5 trucks are out of range"])
            await expect(page.locator(".bounds li")).to_have_text(["Chilled 2 to 8 °C", "Frozen ≤ -18 °C"])
            rows = page.locator(".row")
            await expect(rows).to_contain_text(["truck-5 -12.4 °C above", "truck-12 1.2 °C below", "minutes ago"])
            await expect(page.locator('[data-station="truck-5"]')).to_have_class("disc level-3 named")

            await page.get_by_role("button", name="Alarms", exact=True).click()
            clock = [f"{datetime.fromtimestamp(now - 60 * minutes, UTC):%H:%M}" for minutes in (5, 29, 119, 139)]
            await expect(page.locator(".alarms li")).to_contain_text(clock)
            await expect(page.locator(".alarms li")).to_contain_text(["fell below", "rose above", "back", "rose above"])

            await page.get_by_role("button", name="Trucks").click()
            await page.get_by_role("searchbox", name="Search trucks").fill("TRUCK-1")
            await expect(page.locator(".row bdi")).to_have_text(["truck-1", "truck-12", "truck-10"])
            await expect(page.locator(".pin .faded")).to_have_count(3)
            await page.keyboard.press("Enter")
            await expect(page.locator("h3")).to_have_text("truck-1")
            await expect(page.locator("[data-state=door] summary")).to_have_text("6 changes")
            assert (await page.locator("#map .track").get_attribute("d")).count("L") > 10
            await publisher.publish(trucks.report(1, now, -1) | {"lat": 48.2, "status": "<b>lost</b>"}, valid_for=60)
            await expect(page.locator("#map .trail")).not_to_have_attribute("d", "M0 0")
            await page.set_viewport_size({"width": 320, "height": 640})
            assert await page.evaluate(FITS)
            assert await accessibility_findings(page) == []

            await page.get_by_role("button", name="status", exact=True).click()
            await expect(page.locator("[data-state=status] .pill")).to_have_text("<b>lost</b>")
            await page.goto(f"{url}/?quantity=door&lang=es")
            await expect(page.locator("h1, h2")).to_have_text(["Camiones, en directo", "no: 5"])
            await page.goto(f"{url}/?limit=-18")
            await expect(page.locator("h2")).to_have_text("4 of 5 trucks are above -18 °C")
            await page.get_by_label("Lower limit").press_sequentially("-19.05")
            await expect(page.locator("h2")).to_have_text("5 of 5 trucks are out of range")
            assert "limit=-19.05..-18" in page.url


async def test_states_and_tracks_are_served_as_json_and_csv(tmp_path):
    states = [(0, False), (1, False), (2, True), (3, "=open"), (4, "=open"), (5, "x" * 99)]
    stored = [{"station": "a", "time": 1e9 + at, "door": door, "lat": 1, "lon": at // 2} for at, door in states]
    stored.append({"station": "a", "time": 1e9 + 6, "no2": "n/a", "secret": True, "lat": 9, "lon": 9})
    async with city(tmp_path, (), stored, quantities=["door", "no2"]) as (url, _), aiohttp.ClientSession(url) as http:
        found = await json_when(http, "/history?station=a&quantity=door", lambda one: "changes" in one)
        changes = [[1e9, False], [1e9 + 2, True], [1e9 + 3, "=open"], [1e9 + 5, "x" * 63 + "…"]]
        assert found["changes"] == changes
        positions = [[1e9, 1, 0], [1e9 + 2, 1, 1], [1e9 + 4, 1, 2]]
        assert await json_when(http, "/track?station=a", lambda track: not track["filling"]) == {
            "positions": positions,
            "states": [["door", changes]],
            "filling": False,
        }
        lines = (await (await http.get("/history.csv?station=a&quantity=door")).text()).splitlines()
        assert [line.split(",")[4] for line in lines[1:4]] == ['"false"', '"true"', '"\'=open"']
        for path in ("track", "track?station=a&days=0", "alarms?quantity=no2", "alarms?quantity=no2&name=x"):
            assert (await http.get(f"/{path}")).status == 400


@pytest.mark.full
async def test_a_customer_gets_only_its_own_tracks_states_and_crossings(tmp_path):
    async with fleet_of(tmp_path, STORED, quantities=["temp", "door"], login="required") as fleet:
        await fleet.boss.publish_many([truck("bolt-2", 9, door=True), truck("acme-1", 9, door=True)])
        http = await fleet.visitor("acme")
        own = await json_when(http, "/track?station=acme-1", lambda track: track["positions"])
        assert [(name, [value for _, value in changes]) for name, changes in own["states"]] == [("door", [True])]
        other = await json_when(http, "/track?station=bolt-2", lambda track: not track["filling"])
        assert (other["positions"], other["states"]) == ([], [])
        async with http.ws_connect("/live") as websocket:
            await websocket.send_json({"ask": 1, "quantity": "temp"})
            crossings = await json_when(http, "/alarms?quantity=temp&low=2&limit=8&hours=0", bool)
        assert [one[1:] for one in crossings] == [["acme-1", True, 9]]


def test_the_manual_has_the_settings_that_are_tested(tmp_path):
    limits, config, _ = map(yaml.safe_load, blocks(manual_page("how-to/show-a-fleet.md"), "yaml"))
    assert (
        limits
        == {"limits": trucks.LIMITS}
        == yaml.safe_load(blocks(manual_page("reference/limit-values.md"), "yaml")[0])
    )
    assert len(limits_from(limits, "manual").families()) == 1
    assert config_from({"web": config["web"]}).web.noun == trucks.settings(tmp_path)["noun"]


def test_changes_and_crossings_do_not_depend_on_the_order_of_arrival(tmp_path):
    rng, bounds = random.Random(1), Bounds(2, 8)
    values = [value for _ in range(30) for value in [rng.choice([0, 2, 5, 8, 9])] * rng.randint(1, 12)]
    points = [(DAY_MS + 300_000 * place, value) for place, value in enumerate(values)]
    index.prepare(path := tmp_path / "index", ["t"])
    arrivals = rng.sample(points * 2, 2 * len(points))
    with index.transaction(path, writes=True) as found:
        for start in range(0, len(arrivals), 7):
            batch = dict(arrivals[start : start + 7])
            found.add({("a", "t"): index.NewReadings(values=batch)}, 31)
            found.timelines.add({DOOR: batch}, 31 * DAY_MS)
        end_ms = points[-1][0]
        changes = [next(run) for _, run in groupby(points, lambda point: point[1])]
        assert found.timelines.changes(DOOR, 0, end_ms, 2000) == changes
        assert found.timelines.changes(DOOR, 0, end_ms, 3) == changes[-3:]
        runs = [(side, *next(run)) for side, run in groupby([(0, 5), *points], lambda point: bounds.side(point[1]))]
        expected = [(time_ms / 1000, "a", side != 0, value) for side, time_ms, value in runs[:0:-1]]
        assert len(expected) > 10
        assert crossings_of(found, "t", {"a": bounds}, end_ms, 100) == expected
        assert crossings_of(found, "t", {"a": bounds}, end_ms, 4) == expected[:4]


def test_repeated_states_and_positions_expire_and_a_roles_past_hides_earlier_ones(tmp_path):
    index.prepare(path := tmp_path / "index", ["door"])
    way = Timeline("position", "", "a")
    for day in range(1, 11):
        with index.transaction(path, writes=True) as found:
            found.timelines.add({DOOR: {day * DAY_MS: day > 2}, way: {day * DAY_MS: (day, 0)}}, 2 * DAY_MS)
    with index.transaction(path) as found:
        assert [one.time_ms / DAY_MS for one in found.timelines.newest(DOOR, 99)] == [1, 3, 9, 10]
        assert len(found.timelines.newest(way, 99)) == 2
    with index.transaction(path, after_ms=9 * DAY_MS) as found:
        assert found.timelines.changes(DOOR, 0, 11 * DAY_MS, 99) == [(10 * DAY_MS, True)]
        assert found.timelines.sample([Selection(way)], 0, 11 * DAY_MS, 99) == [(10 * DAY_MS, [10, 0])]


async def test_a_history_of_the_previous_format_is_readable_and_gains_tracks(tmp_path):
    write(tmp_path, [reading(1, 7), reading(2, 8, lat=41)])
    with contextlib.closing(public_history(config_of(tmp_path), ["no2"])) as history:
        await history.catch_up()
    merge_journal(tmp_path)
    with contextlib.closing(sqlite3.connect(next(tmp_path.glob("history/*.sqlite")))) as database:
        database.executescript("drop table timeline; drop table report; drop table batch; pragma user_version = 1")
    with contextlib.closing(public_history(config_of(tmp_path), ["no2"])) as history:
        assert [one.value for one in (await history.past("no2", 60))["Retiro"].readings.measurements] == [7, 8]
        await history.catch_up()
        assert [place for _, place in (await history.track("Retiro", 1)).positions] == [[40.4, -3.7], [41, -3.7]]
        assert len((await history.chart("Retiro", "no2", 1)).points) == 2


def test_the_interval_follows_a_station_that_now_reports_more_often():
    series = StationSeries("a", Measurement(0, 1, None, None))
    for time_s in [*range(300, 86_401, 300), *range(86_402, 86_500, 2)]:
        series.add(Measurement(time_s, 1, None, None), ("a", 1), time_s)
    assert series.row({8: 6, 24: 18}).stale_after_s == 120
