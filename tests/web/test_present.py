"""The console, the map and the HTTP API agree on what a device's state is now, and say how old it is."""

import asyncio
import contextlib
import random
import time

import pytest
from playwright.async_api import expect

from actors.services.web import feed
from actors.services.web.console.alarms import screen as alarms_screen
from actors.services.web.console.devices import directory, screen
from tests.support.waiting import deadline
from tests.support.web.browser import opened
from tests.support.web.history import write
from tests.support.web.http_api import login
from tests.web.alarm_support import console_as, until
from tests.web.city_support import city
from tests.web.console_site import console_of
from tests.web.fleet_site import fleet_of, truck
from tests.web.support import STORED, asking, frame_with, log_in, store

HOUR_S = 3600


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    for module, name, value in (
        *((screen, "KEPT_S", 0), (directory, "FRESH_S", 0)),
        *((feed, "HISTORY_LAG_S", 0.1), (alarms_screen, "ALARMS_FRESH_S", 0)),
    ):
        monkeypatch.setattr(module, name, value)


def draw_reading(rng, now_s):
    """Return a reading of one of three devices, two of which have the same name. Some have the same time."""
    customer, name = rng.choice([("acme", "van"), ("bolt", "van"), ("acme", "bus")])
    place = rng.choice([{"lat": rng.randrange(40, 60), "lon": 11}, {"lat": 0, "lon": 0}, {}])
    value = rng.choice([{"temp": rng.randrange(1000)}, {"temp": rng.randrange(1000)}, {"battery": 50}])
    return {"customer": customer, "truck": name, "time": now_s - 900 * rng.randrange(12), **place, **value}


def plain_model(sent):
    """Return each device's newest temperature and newest latitude, each with its time."""
    temps, places = {}, {}
    for one in sorted(sent, key=lambda one: one["time"]):  # of two with the same time, the later one stays later
        if "temp" in one:
            temps[one["customer"], one["truck"]] = one["temp"], one["time"]
        if one.get("lat"):
            places[one["customer"], one["truck"]] = one["lat"], one["time"]
    return {device: (temp, places.get(device)) for device, temp in temps.items()}


def state_in_console(row):
    temps = [(int(one["text"]), one["time_s"]) for one in row["values"] if one["name"] == "temp"]
    place = row["position"] and (row["position"]["lat"], row["position"]["time_s"])
    return {tuple(row["name"].split(", ")): (temp, place) for temp in temps}


async def listed(ask):
    return {key: one for row in (await ask("devices"))["devices"] for key, one in state_in_console(row).items()}


async def on_own_pages(ask):
    pages = [await ask("device", device=row["name"]) for row in (await ask("devices"))["devices"]]
    return {key: one for page in pages for key, one in state_in_console(page).items()}


async def on_the_map(http):
    async with await asking(http, "temp") as websocket:
        frame = await frame_with(websocket, "all")
    assert not frame["replay"]
    return {
        (customer, name.removesuffix(" (2)")): ((temp, time_s), located_s and (lat, located_s))
        for name, lat, _, time_s, _, temp, *_, located_s, customer in frame["all"]
    }


async def current(http, **parameters):
    parameters |= {"current": "true", "per": "truck", "filter": "exists temp or has_position(lat, lon)"}
    answer = await http.get("/v1/latest", params=parameters, headers=login("boss", "ssob"))
    states = [one["attributes"] for one in (await answer.json())["readings"]]
    return {(one["customer"], one["truck"]): (one["temp"], one.get("lat")) for one in states if "temp" in one}


async def becomes(expected, read, *arguments, **options):
    found = None
    with contextlib.suppress(TimeoutError):
        async with deadline():
            while (found := await read(*arguments, **options)) != expected:
                await asyncio.sleep(0.05)
    assert found == expected, read.__name__


@pytest.mark.full(after=1)
@pytest.mark.parametrize("seed", range(3))
async def test_every_page_has_the_newest_reading_by_its_time(tmp_path, seed):
    rng, now_s = random.Random(seed), int(time.time())
    sent, retained = [], set()
    for _ in range(3):  # the broker and the web server restart
        async with fleet_of(tmp_path, STORED, api=True) as fleet:
            ask, http = await console_as(fleet), await fleet.visitor("boss")
            for _ in range(2):  # the second time, the pages are open
                for _ in range(rng.randrange(1, 12)):
                    sent.append(one := draw_reading(rng, now_s))
                    device = one["customer"], one["truck"]
                    options = rng.choice([{}, {}, {"valid_for": HOUR_S, "key": str(device)}])
                    retained.update([device] if options else ())
                    await fleet.boss.publish(one, ack="stored", **options)
                model = plain_model(sent)
                for read, source in ((listed, ask), (on_own_pages, ask), (on_the_map, http)):
                    await becomes(model, read, source)
                values = {device: (temp[0], place and place[0]) for device, (temp, place) in model.items()}
                await becomes(values, current, http, since="1h", partial="true")
                await becomes({device: values[device] for device in retained & values.keys()}, current, http)


def station(name, no2, time_s):
    return {"station": name, "no2": no2, "lat": 48 + ord(name[0]) / 1000, "lon": 11, "time": time_s}


@pytest.mark.slow
async def test_a_fleet_that_has_been_silent_for_two_days_is_no_replay(tmp_path, browser):
    parked_s = int(time.time()) - 50 * HOUR_S
    readings = [station(name, 300, parked_s - 60 * minutes) for name in "ab" for minutes in range(5)]
    write(tmp_path, readings, accepted_us=parked_s * 10**6)
    async with city(tmp_path) as (url, _), opened(browser, url) as page:
        await expect(page.locator(".row")).to_contain_text(["2 days ago"] * 2)
        await expect(page.locator(".pin .disc")).to_have_class(["disc old"] * 2)
        await expect(page.locator(".status")).to_have_text("live")
        await page.goto(f"{url}/?station=a&days=1")
        await page.get_by_text("Show as a table").click()
        await expect(page.locator("details tbody tr")).to_have_count(5)


@pytest.mark.slow
async def test_neither_an_old_reading_nor_a_clock_that_is_ahead_counts_as_current(tmp_path, browser):
    now_s = int(time.time())
    for minutes in (12, 11, 10):  # its clock is 50 minutes ahead, and it stopped ten minutes ago
        write(
            tmp_path, [station("ahead", 300, now_s + 60 * (50 - minutes))], accepted_us=(now_s - 60 * minutes) * 10**6
        )
    valid = [station("old", 300, now_s - 90 * 60), station("new", 10, now_s)]
    async with city(tmp_path, valid) as (url, _), opened(browser, url) as page:
        await expect(page.locator(".row .pill")).to_have_class(["pill level-0", "pill old", "pill old"])
        await expect(page.locator(".row[value=ahead]")).to_contain_text("10 minutes ago")


@pytest.mark.slow
async def test_an_older_retained_reading_does_not_replace_the_newest(tmp_path, browser):
    now_s = int(time.time())
    async with city(tmp_path) as (url, publisher):
        await publisher.publish(station("a", 3, now_s), valid_for=600)
        write(tmp_path, [station("a", 14, now_s + 65) | {"lat": 50}], accepted_us=(now_s + 65) * 10**6)
        async with opened(browser, f"{url}/?station=a") as page:
            await expect(page.locator(".headline .disc")).to_have_text("14")
            await expect(page.locator(".position")).to_contain_text("At 50.00000")


async def test_a_new_device_that_has_sent_for_seven_seconds_is_silent_after_two_minutes(tmp_path):
    age_s = time.time() % 10 + 480  # all within one period of ten seconds
    streamed = [(age_s - 1 - second, {"station": "streamed", "n": second}) for second in range(7)]
    store(tmp_path, [*streamed, *((age_s - 1 - n / 10, {"station": "woke", "n": n}) for n in range(7))])
    async with console_of(tmp_path) as console:
        found = await console.ask_until("devices", lambda one: one["total"] == 2)
        assert {one["name"]: one["silent"] for one in found["devices"]} == {"streamed": True, "woke": False}


async def test_a_backlog_is_the_last_message_but_not_the_last_value(tmp_path):
    now_s = int(time.time())
    sent = [{"temp": 5, "time": now_s - 30}, {"temp": 90, "door": True, "time": now_s - 2 * 86_400}]
    store(tmp_path, [(20 - 10 * number, {"station": "a", **one}) for number, one in enumerate(sent)])
    async with console_of(tmp_path) as console:
        await console.ask_until("devices", lambda one: one["total"])
        device = await console.ask("device", device="a")
    values = {one["name"]: (one["text"], one["stale"]) for one in device["values"]}
    assert (values["temp"], values["door"]) == (("5", False), ("true", True))
    assert dict(device["message"]["attributes"])["temp"] == "90"


@pytest.mark.slow
async def test_an_alarm_for_silence_makes_a_device_silent_on_every_page(tmp_path, browser):
    conditions = {"quiet": "exists temp then silent 1s per customer, truck"}
    async with fleet_of(tmp_path, STORED | {"conditions": conditions}) as fleet:
        await fleet.boss.publish(truck("acme-1", 4))
        ask = await console_as(fleet, "acme")
        found = await until(ask, "devices", lambda one: one["found"], state="silent")
        assert (found["silent"], (await ask("device", device="acme-1"))["silent"]) == (1, True)
        async with opened(browser, f"{fleet.url}/cluster#devices") as page:
            await log_in(page, "acme")
            await page.get_by_role("navigation").get_by_role("link", name="Devices").click()
            await expect(page.locator(".devices tbody .badge").last).to_have_text("silent")
            await page.goto(fleet.url)
            await expect(page.locator(".pin .disc")).to_contain_class("old")
