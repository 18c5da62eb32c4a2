"""Tests the public city page in Chromium against an in-process cluster."""

import itertools
import json
import re
import socket
import time
from pathlib import Path

import pytest
from playwright.async_api import expect

from actors.services.web import files
from actors.services.web.server import serving
from actors.services.web.site import Site
from cluster.config import config_from
from cluster.readings.generator import READINGS_AN_HOUR
from cluster.testing import LocalCluster
from tests.support.web.browser import accessibility_findings, opened
from tests.web.city_support import FITS, LARO, MARKERS, city

FOCUS_SHOWS = "getComputedStyle(document.activeElement).outlineStyle === 'solid'"


def reading(station, no2, north=0.0, **others):
    return {"station": station, "no2": no2, "lat": 48 + north, "lon": 11 + north, **others}


async def tab_to(page, locator):
    for _ in range(30):
        await page.keyboard.press("Tab")
        assert await page.evaluate(FOCUS_SHOWS)
        if await locator.evaluate("element => element === document.activeElement"):
            return
    raise AssertionError(f"Tab does not reach {locator}")


@pytest.mark.slow
async def test_the_first_view_is_small_stays_on_its_host_and_no_screen_has_an_accessibility_finding(tmp_path, browser):
    async with city(tmp_path, LARO, LARO) as (url, _), opened(browser, f"{url}/?limit=50") as page:
        await expect(page.locator("h1")).to_have_text("The air of Laro")
        above = sum(one.get("no2", 0) > 50 for one in LARO[-READINGS_AN_HOUR:])
        await expect(page.locator("h2")).to_have_text(f"{above} of 24 stations are above 50 µg/m³")
        await expect(page.get_by_role("status")).to_contain_text(f"Nitrogen dioxide: {above} of 24")
        loaded = await page.evaluate("performance.getEntries().filter(e => e.initiatorType).map(e => e.toJSON())")
        assert all(entry["name"].startswith(url) and entry["responseStatus"] == 200 for entry in loaded)
        assert 50_000 < sum(entry["transferSize"] for entry in loaded) < 100_000
        assert await accessibility_findings(page) == []

        await page.get_by_role("button", name="Alarms").click()
        await expect(page.locator(".alarms li").first).to_contain_text("rose above the limit · 3 Jan, 07:00–08:00")
        assert await accessibility_findings(page) == []

        await page.set_viewport_size({"width": 320, "height": 640})
        await page.goto(f"{url}/?lang=es&quantity=pm10&station=Airport&days=1")
        day = [one["pm10"] for one in LARO if one["station"] == "Airport" and "pm10" in one][-24:]
        await expect(page.locator(".headline")).to_contain_text("media de 24 horas")
        await expect(page.locator(".headline .disc")).to_have_text(f"{sum(day) / 24:.0f}")
        await page.get_by_text("Ver como tabla").click()
        await expect(page.locator("details tbody tr")).to_have_count(24)
        assert await page.evaluate(FITS)
        assert await accessibility_findings(page) == []

        await page.set_viewport_size({"width": 1280, "height": 720})
        await page.goto(f"{url}/?wall")
        await expect(page.locator(".row")).to_have_count(3)
        assert await accessibility_findings(page) == []


@pytest.mark.slow
async def test_with_the_keyboard_alone_to_a_month_of_ozone_and_back_and_the_address_has_it_all(tmp_path, browser):
    async with city(tmp_path, LARO[-READINGS_AN_HOUR:], LARO) as (url, _), opened(browser, url) as page:
        await expect(page.locator(".row")).to_have_count(24)
        await tab_to(page, page.get_by_role("button", name="O₃"))
        await page.keyboard.press("Enter")
        await expect(page.locator(".row")).to_have_count(15)
        await expect(page.locator(".pin .other")).to_have_count(9)
        await tab_to(page, page.locator("#limit"))
        await page.keyboard.type("20.05")
        line = page.locator(".row").nth(1)
        station = await line.get_attribute("value")
        await tab_to(page, line)
        await page.keyboard.press("Enter")
        await expect(page.get_by_role("heading", name=station)).to_be_focused()
        await tab_to(page, page.get_by_role("button", name="Month"))
        await page.keyboard.press("Space")
        await tab_to(page, page.get_by_text("Show as a table"))
        await page.keyboard.press("Enter")
        await expect(page.locator("details tbody tr")).to_have_count(57)
        await tab_to(page, page.get_by_role("link", name="Download as CSV"))
        async with page.expect_download() as download:
            await page.keyboard.press("Enter")
        assert Path(await (await download.value).path()).read_text(encoding="utf-8").count(station) == 57
        await page.keyboard.press("Escape")
        await expect(line).to_be_focused()

        await page.go_back()
        await page.reload()
        await expect(page.locator("[aria-pressed=true]")).to_have_text(["O₃", "Everywhere", "Month"])
        await expect(page.locator("h3")).to_have_text(station)
        await expect(page.locator("h2")).to_contain_text("above 20.05")


async def test_what_users_write_stays_text(tmp_path, browser):
    markup = "<img src=x onerror=alert(1)>"
    names = [markup, "\"'`${x}{count}$&", "\u202eright to left", "__proto__", "W" * 256, "a&wall=1#b,c"]
    point = {"type": "Point", "coordinates": [11, 48]}
    outline = {"type": "Feature", "geometry": point, "properties": {"name": markup, "kind": markup}, "credit": markup}
    (tmp_path / "outline").write_text(json.dumps(outline))
    valid = [reading(name, 90 - place, place / 100, **{markup: 1}) for place, name in enumerate(names)]
    web = {"title": markup, "quantities": ["no2", markup, "__proto__"], "outline": str(tmp_path / "outline")}
    async with city(tmp_path, valid, **web) as (url, _), opened(browser, f"{url}/?area=x&limit=<b>&days=-1") as page:
        await expect(page.locator(".row bdi")).to_have_text(names)
        await expect(page.locator("h1, .credit")).to_have_text([markup, markup])
        for place, name in enumerate(names):
            await page.locator(".pin .disc", has_text=str(90 - place)).dispatch_event("click")
            await expect(page.locator("h3")).to_have_text(name)
            assert await page.evaluate("new URLSearchParams(location.search).get('station')") == name
            assert await page.evaluate(FITS)
        await page.get_by_role("button", name=markup).click()
        await expect(page.locator("h2")).to_have_text("6 stations are reporting")
        assert await page.locator("img").count() == 1


@pytest.mark.slow
async def test_marks_rise_fall_grow_old_and_stand_still_while_paused(tmp_path, browser):
    valid = [reading("a", 200.3), reading("dead", 999, 0.01, time=time.time() - 5 * 3600), {"station": 7, "no2": 200}]
    async with city(tmp_path, valid) as (url, publisher), opened(browser, url) as page:
        await expect(page.locator("h2")).to_have_text("1 of 2 stations is above 200 µg/m³")
        await expect(page.locator(".row")).to_contain_text(["a 200.3 µg/m³ above the limit", "7 200", "5 hours ago"])
        await expect(page.locator(".pin .disc")).to_have_class(["disc level-2", "disc old"])
        await expect(page.locator(".status")).to_have_text("live")
        await page.get_by_role("button", name="Pause").click()
        await publisher.publish(reading("a", 12))
        async with opened(browser, url) as other:
            await expect(other.locator("h2")).to_contain_text("None of 2")
        await expect(page.locator("h2")).to_contain_text("1 of 2")
        await page.get_by_role("button", name="Resume").click()
        await expect(page.locator(".pin .disc")).to_have_class(["disc level-0", "disc old"])
        await page.get_by_role("combobox").select_option("WHO 2021 NO2 day")
        await expect(page.locator("h2")).to_have_text("Too few hours of readings for this mean")


@pytest.mark.slow
async def test_a_wall_outlives_its_server_and_goes_on_to_the_next_pollutant(tmp_path, browser):
    async with LocalCluster() as cluster, cluster.connect() as publisher, opened(browser, "about:blank") as page:
        site = Site(config_from({"data_directory": str(tmp_path)}), cluster.connect)
        await page.clock.install()
        await publisher.publish(reading("a", 11, o3=11), valid_for=600)
        with socket.create_server(("127.0.0.1", 0)) as listener:
            async with serving(site, listener.dup()):
                await page.goto(f"http://127.0.0.1:{listener.getsockname()[1]}/?wall", wait_until="networkidle")
                await expect(page.locator(".pill")).to_have_text("11")
            await expect(page.locator(".status")).to_contain_text("no connection since")
            await expect(page.locator(".pill")).to_have_text("11")
            await publisher.publish(reading("a", 33, o3=44), valid_for=600)
            async with serving(site, listener.dup()):
                await page.clock.run_for(30_000)
                await expect(page.locator(".pill")).to_have_text("44")
                await expect(page.locator(".status")).to_have_text("live")


@pytest.mark.slow
async def test_thousands_of_stations_are_clustered_and_each_cluster_shows_its_worst(tmp_path, browser):
    valid = [reading(f"s{number}", number, number / 10_000) for number in range(2000)]
    async with city(tmp_path, valid) as (url, _), opened(browser, url) as page:
        await expect(page.locator("h2")).to_contain_text("1,799 of 2,000 stations")
        await expect(page.locator(".credit")).to_contain_text("A group shows its worst value")
        markers = sorted(await page.evaluate(MARKERS), key=lambda one: int(one["station"][1:]))
        # The stations stand in a line, so each cluster is a range of numbers that ends with its highest.
        ends = itertools.accumulate(one["count"] for one in markers)
        assert [one["text"] for one in markers] == [f"{end - 1:,}" for end in ends]
        assert markers[-1]["text"] == "1,999"
        assert markers == sorted(markers, key=lambda one: one["z"])
        await page.get_by_role("button", name="Show more").click()
        await expect(page.locator(".row")).to_have_count(200)


def test_both_languages_have_every_text_with_the_same_placeholders():
    english, spanish = (json.loads((files.FOLDER / "words" / name).read_bytes()) for name in ("en.json", "es.json"))
    assert english.keys() == spanish.keys()
    for key, text in english.items():
        assert set(re.findall(r"{\w+}", text)) == set(re.findall(r"{\w+}", spanish[key])), key
    scripts = "".join(path.read_text(encoding="utf-8") for path in (files.FOLDER / "city").glob("*.js"))
    assert set(re.findall(r'say\("([^"]+)"', scripts)) <= english.keys()


@pytest.mark.slow
async def test_sources_and_gaps_are_drawn_on_request_and_follow_the_announcements(tmp_path, browser):
    async with city(tmp_path, [reading("A", 10)]) as (url, client), opened(browser, url) as page:
        await client.advertise({"lat": 48.1, "lon": 11.1}, no2=float)
        await client.advertise({"lat": 48.05, "lon": 11.05}, o3=float)
        await page.get_by_role("button", name="Sensor coverage").click()
        legend = page.get_by_role("list", name="Sensor coverage")
        await expect(legend.locator("li")).to_have_text(
            ["1 announced position", "no sensor in 97 % of the framed area"]
        )
        await expect(page.locator("#map .source")).to_have_count(1)
        await expect(page.locator("#map .gap")).to_have_count(14)
        assert page.url.endswith("?sources")
        await page.set_viewport_size({"width": 320, "height": 640})
        assert await page.evaluate(FITS)
        assert await accessibility_findings(page) == []

        for query in ("quantity=tea", "quantity=no2&area=1,2,3", "quantity=no2&area=5,0,1,nan"):
            assert (await page.request.get(f"{url}/coverage?{query}")).status == 400
        await client.advertise(lat=(47.9, 48.2), lon=(10.9, 11.2), no2=float)
        await page.goto(f"{url}/?sources&area=48,11,48.1,11.1")
        await expect(legend.locator("li")).to_have_text(
            ["2 announced positions", "no sensor in 0 % of the framed area"]
        )
