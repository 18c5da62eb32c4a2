"""Tests the map's layout in Chromium: clusters, labels, the selected track and the world behind them.

`MAP_SCREENSHOTS` names a folder for pictures of the page.
"""

import os
import random
import time

import aiohttp
import pytest
from playwright.async_api import expect

from tests.support.web.browser import accessibility_findings, opened
from tests.web import trucks
from tests.web.city_support import FITS, MARKERS, city
from tests.web.fleet_site import json_when

pytestmark = pytest.mark.slow

SIZES = {"desktop": (1366, 800), "phone": (390, 844)}
COLLISIONS = """() => {
  const shown = (selector) => [...document.querySelectorAll(selector)]
    .filter((one) => getComputedStyle(one).visibility === "visible")
    .map((one) => [one.dataset.name ?? one.dataset.station, one.getBoundingClientRect()]);
  const [labels, discs] = [shown("#map .name, #map .place"), shown(".pin .disc")];
  const meet = (a, b) => Math.min(a.right, b.right) - Math.max(a.left, b.left) > 1
    && Math.min(a.bottom, b.bottom) - Math.max(a.top, b.top) > 1;
  const near = (a, b) => Math.hypot(a.x - b.x, a.y - b.y) < 0.7 * a.height;
  const pairs = (some, others, test) => some.flatMap(
    (a) => others.filter((b) => a !== b && test(a[1], b[1])).map((b) => [a[0], b[0]]));
  return [...pairs(labels, [...labels, ...discs], meet), ...pairs(discs, discs, near)];
}"""
TRACK_FILLS_THE_MAP = """() => {
  const [track, map] = ["#map .track", "#map"].map((one) => document.querySelector(one).getBoundingClientRect());
  const inside = track.left > map.left && track.right < map.right && track.top > map.top && track.bottom < map.bottom;
  return inside && Math.max(track.width / map.width, track.height / map.height) > 0.4;
}"""


async def until(page, condition):
    """Wait for a function to return true. `wait_for_function` would need `unsafe-eval`."""
    for _ in range(1200):
        if await page.evaluate(condition):
            return
        await page.wait_for_timeout(50)
    raise AssertionError(condition)


async def check_layout(page, name):
    if folder := os.environ.get("MAP_SCREENSHOTS"):
        await page.screenshot(path=f"{folder}/{name}.png")
    assert await page.evaluate(COLLISIONS) == []
    assert await page.evaluate(FITS)


@pytest.mark.parametrize("size", SIZES)
async def test_a_heap_of_trucks_shows_its_worst_and_a_link_shows_a_track(tmp_path, browser, size):
    now = int(time.time())
    valid = [trucks.report(number, now, 0) for number in range(1, 41)]
    valid += [trucks.report(number, now, 0) | {"lat": 40.42, "lon": -3.7} for number in (41, 42)]
    async with city(tmp_path, valid, trucks.past([5], now, 3 * 3600), **trucks.settings(tmp_path)) as (url, _):
        async with aiohttp.ClientSession(url) as http:
            await json_when(http, "/track?station=truck-5", lambda track: track["positions"])
        async with opened(browser, url, *SIZES[size], reduced_motion="reduce") as page:
            await expect(page.locator('.place.free[data-name="France"]')).to_be_visible()
            await expect(page.locator(".credit")).to_contain_text("Natural Earth")
            worst = page.locator('.disc[data-station="truck-5"]')
            await expect(worst).to_have_attribute("data-more", "+39")
            await expect(worst).to_have_class("disc level-3 named")
            await check_layout(page, f"europe-{size}")
            assert await accessibility_findings(page) == []

            await worst.click()
            await until(page, "document.querySelectorAll('.pin .disc').length > 4")
            await check_layout(page, f"munich-{size}")
            await expect(worst).to_have_class("disc level-3 named")
            top = max(await page.evaluate(MARKERS), key=lambda one: one["z"])
            assert (top["station"], top["text"]) == ("truck-5", "-12.4")

            await page.goto(f"{url}/?station=truck-5")
            await expect(page.locator("#map .track")).to_be_attached()
            await until(page, TRACK_FILLS_THE_MAP)
            await expect(worst).to_have_class("disc level-3 selected named")
            await check_layout(page, f"track-{size}")
            await page.keyboard.press("Escape")
            await expect(worst).to_have_attribute("data-more", "+39")

            await page.get_by_role("searchbox").fill("truck-17")
            await expect(page.locator(".disc.named")).to_have_attribute("data-station", "truck-17")
            await page.get_by_role("searchbox").fill("")
            await page.locator('.disc[data-more="+1"]').click()  # two trucks at one spot, which no zoom separates
            await expect(page.locator("h3")).to_contain_text("truck-4")


@pytest.mark.parametrize("size", SIZES)
async def test_a_crowd_far_from_madrid_has_a_background_and_neutral_words(tmp_path, browser, size):
    rng = random.Random(56)
    towns = [(-33.9, 151), (-37.7, 145), (-27.5, 152.8), (-34.9, 138.8), (-32, 116), (-23.7, 133.9), (-37.8, 175.3)]
    valid = [
        {"station": f"<b>pump-{number}", "bar": 12 if number % 700 == 0 else round(rng.uniform(2, 5), 1)}
        | {"lat": rng.gauss(lat, 1.2), "lon": rng.gauss(lon, 1.2)}
        for number, (lat, lon) in enumerate(rng.choices(towns, k=3000))
    ]
    async with (
        city(tmp_path, valid, quantities=["bar"]) as (url, _),
        opened(browser, f"{url}/?limit=8", *SIZES[size]) as page,
    ):
        await expect(page.locator("h1, h2")).to_have_text(["Devices, live", "5 of 3,000 devices are above 8"])
        await expect(page.locator(".place.free").first).to_be_visible()
        await expect(page.locator("#map .country").nth(170)).to_be_attached()
        await expect(page.locator(".credit")).to_contain_text("A group shows its worst value")
        markers = await page.evaluate(MARKERS)
        assert sum(one["count"] for one in markers) == 3000
        assert max(markers, key=lambda one: one["z"])["text"] == "12"
        await check_layout(page, f"crowd-{size}")
        assert await accessibility_findings(page) == []


async def test_the_names_of_madrids_towns_do_not_collide(tmp_path, browser):
    valid = [{"station": f"s{number}", "no2": 9, "lat": 40.3 + number / 10, "lon": -3.7} for number in range(4)]
    async with city(tmp_path, valid) as (url, _), opened(browser, url, *SIZES["phone"]) as page:
        await expect(page.locator(".place.free").first).to_be_visible()
        assert await page.locator(".place.free").count() < await page.locator(".place").count()
        await check_layout(page, "madrid-phone")
