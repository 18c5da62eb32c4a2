"""What a new map opens on, what it offers to notify, its layout on a phone, and its view across 180°."""

import time

import aiohttp
import pytest
from playwright.async_api import expect
from yarl import URL

from actors.services.web import conditions, zones
from tests.support.web.browser import opened
from tests.support.web.push import PushService, push_settings
from tests.web.city_support import PHONE, city, photograph
from tests.web.fleet_site import WARM, fleet_of, json_when, truck
from tests.web.support import asking


def at(station, lon, lat=-17, **others):
    return {"station": station, "lat": lat, "lon": lon, **others}


@pytest.mark.slow
async def test_a_new_map_opens_on_the_latest_readings_of_a_quantity_that_has_some(tmp_path, browser):
    now = int(time.time())
    new = [at(f"new-{n}", 15 + n / 100, pm25=10 + n) for n in range(9)]
    day = [at("old", 14.9, pm25=80, time=now - 3600 * hours) for hours in range(24, -1, -1)]
    async with city(tmp_path, new, quantities=["pm10", "pm25"]) as (url, publisher), opened(browser, url) as page:
        await expect(page.locator("#sentence")).to_have_text("9 stations are reporting")
        await publisher.publish_many(day, valid_for=600)
        await expect(page.locator(".row .pill")).to_have_text(["80", *map(str, range(18, 9, -1))])
        await expect(page.locator(".summary")).to_contain_text("The limit applies to a mean of 24 hours")
        await photograph(page, "new-stations")
        await page.get_by_label("Kind of limit").select_option(index=0)
        await expect(page.locator("#sentence")).to_contain_text("1 station is above")
        await page.goto(f"{url}/?quantity=pm10")
        await expect(page.locator(".pin .other")).to_have_count(10)
        await expect(page.locator("main")).to_have_attribute("data-quantity", "pm10")


@pytest.mark.full
async def test_notifications_are_offered_only_for_alarms_that_can_reach_the_visitor(tmp_path, monkeypatch):
    monkeypatch.setattr(zones, "FRESH_S", 0)
    monkeypatch.setattr(zones, "WAIT_LIMIT_S", 60)
    listed = ["filter", "mixed", "of-bolt", "quiet", "warm"]
    async with PushService() as service, fleet_of(tmp_path, push=push_settings(service), conditions=listed) as fleet:
        visitors = [await fleet.visitor(user) for user in (None, "bolt", "boss")]
        for name, text, expected in (
            ("unlisted", WARM, "nothing nothing nothing"),
            ("filter", "exists temp then only temp > 8 per customer, truck", "nothing nothing nothing"),
            ("mixed", "exists temp then when temp > 8 per truck", "nothing nothing stations"),
            ("of-bolt", f'customer == "bolt" and {WARM}', "nothing stations stations"),
            ("quiet", "exists temp then silent 1h per customer", "alarms stations stations"),
            ("warm", WARM, "stations stations stations"),
        ):
            await fleet.boss.define(name, text)
            offers = [(await (await http.get("/conditions?brief")).json())["notifies"] for http in visitors]
            assert offers == expected.split(), name


@pytest.mark.full
async def test_a_stations_alarms_are_found_beyond_the_length_of_the_list(tmp_path, monkeypatch):
    monkeypatch.setattr(conditions, "ACTIVE_MAX", 1)
    async with fleet_of(tmp_path) as fleet:
        await fleet.boss.define("warm", WARM)
        await fleet.boss.publish_many(truck(f"city-{n}", 9) for n in range(3))
        http = await fleet.visitor()
        await json_when(http, "/conditions", lambda found: found["active_count"] == 3)
        await fleet.boss.publish(truck("city-1", 4))
        await json_when(http, "/conditions", lambda found: found["ended_count"] == 1)
        for name, counts in (("city-0", [1, 0]), ("city-1", [0, 1]), ("city-2", [1, 0])):
            found = await (await http.get("/conditions", params={"station": name})).json()
            assert [[one["station"] for one in found[key]] for key in ("active", "ended")] == [
                [name] * count for count in counts
            ]


@pytest.mark.slow
async def test_a_phone_keeps_what_was_tapped_on_the_screen(tmp_path, browser):
    stations = [at(f"s-{n}", 15 + n / 100, no2=10 + n) for n in range(30)]
    async with city(tmp_path, stations) as (url, _), opened(browser, url, *PHONE) as page:
        tabs = page.locator(".details > .tabs")
        await expect(page.locator(".row")).to_have_count(30)
        await tabs.evaluate("(tabs) => tabs.scrollIntoView()")
        await tabs.get_by_role("button", name="Alarms").click()
        await expect(page.get_by_text("No stations have crossed")).to_be_in_viewport()
        await expect(tabs).to_be_in_viewport(ratio=1)
        await tabs.get_by_role("button", name="Stations").click()
        await expect(page.locator(".row").first).to_be_in_viewport()
        await expect(tabs).to_be_in_viewport(ratio=1)
        await page.locator(".row").last.click()
        await expect(page.get_by_role("heading", name="s-0")).to_be_in_viewport(ratio=1)
        await expect(page.locator(".pin .selected")).to_be_in_viewport()
        await photograph(page, "phone-station")
        await page.get_by_role("button", name="All stations").click()
        await expect(page.locator(".row").last).to_be_in_viewport()


@pytest.mark.slow
@pytest.mark.parametrize("side", [1, -1])
async def test_a_ferry_stays_in_the_visible_area_across_180_degrees(tmp_path, browser, side):
    ships = [at("ferry", side * 179.999, speed=12), at("tanker", 4, 52, speed=9)]
    async with (
        city(tmp_path, ships, quantities=["speed"]) as (url, publisher),
        opened(browser, f"{url}/?area=-17.01,179.99,-16.99,-179.99") as page,
    ):
        ferry = page.locator(".disc[data-station=ferry]")
        await expect(page.locator(".row bdi")).to_have_text(["ferry"])
        await expect(ferry).to_be_in_viewport()
        async with page.expect_event("framenavigated"):
            await page.get_by_role("button", name="Visible area").click()
        _, west, _, east = map(float, URL(page.url).query["area"].split(","))
        assert (179.9 < west < 180, -180 < east < -179.9) == (True, True)
        await publisher.publish(at("ferry", -side * 179.999, speed=13), valid_for=600)
        for _ in ("crossed", "reloaded"):
            await expect(ferry).to_have_text("13")
            await expect(ferry).to_be_in_viewport()
            await expect(page.locator(".row bdi")).to_have_text(["ferry"])
            await expect(page.locator("#map")).not_to_contain_class("world")
            await photograph(page, f"date-line-{side}")
            await page.reload()


async def test_coverage_continues_across_180_degrees(tmp_path):
    async with city(tmp_path) as (url, publisher), aiohttp.ClientSession(url) as http, await asking(http):
        for lat, lon in ((-17, 179.5), (-16, -179.5)):
            await publisher.advertise({"lat": lat, "lon": lon}, no2=float)
        for area, west, east in (("", 179.498, 180.502), ("&area=-18,179,-15,-179", 179, 181)):
            found = await json_when(http, f"/coverage?quantity=no2{area}", lambda one: one.get("count") == 2)
            assert found["area"][1::2] == pytest.approx([west, east])
            assert found["sources"] == [[-17, 179.5, -17, 179.5], [-16, 180.5, -16, 180.5]]
