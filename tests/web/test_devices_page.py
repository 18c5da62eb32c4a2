"""The Devices screen in Chromium. `python -m tests.web.test_devices_page FOLDER` also saves screenshots."""

import asyncio
import math
import sys
import tempfile
from pathlib import Path

import pytest
from playwright.async_api import expect

from bench.fleet.mixed import MixedFleet
from cluster.payloads.presets import PRESETS
from tests.support.brokers.edge import edge_broker
from tests.support.web.browser import chromium, opened
from tests.web.console_site import console_for, console_of
from tests.web.support import HOSTILE, STORED, check_screen, message, store


def reading(number, age_s):
    """Return a fridge's reading. Fridge 4711 warmed up before it stopped."""
    temp = round(5 + math.sin(number + age_s / 5000) + (number == 4711) * 6 * math.exp(-age_s / 6000), 1)
    numbers = {"temp": temp, "battery": round(3100 + age_s / 400), "door_s": age_s // 60 % 7}
    topic, payload = f"shops/{number // 500:02}/{number}", str(numbers).replace("'", '"').encode()
    return age_s, message(topic, payload, station=f"fridge-{number}", **numbers)


@pytest.fixture
def pictures():
    """The folder for screenshots. A test run saves none."""


async def check(page, name, pictures):
    for width in (390, 1366) if pictures else ():
        await page.set_viewport_size({"width": width, "height": 800})
        await asyncio.sleep(0.3)
        await page.screenshot(path=pictures / f"{name}-{width}.png", full_page=name != "fleet")
    await check_screen(page)


async def find_the_silent_fridge(folder, browser, pictures=None):
    store(folder, [reading(4711, age_s) for age_s in range(3000, 80_000, 60) if not 30_000 < age_s < 36_000])
    store(folder, [reading(number, 20) for number in range(10_000) if number != 4711])
    store(
        folder,
        [(10, message(HOSTILE, HOSTILE.encode(), **{HOSTILE: 1, "__proto__": 2, "edge.publisher": "x"}))],
        HOSTILE,
    )
    async with console_of(folder) as console, opened(browser, f"{console.url}/cluster#{console.key}") as page:
        main, rows = page.get_by_role("main"), page.get_by_role("table", name="Devices").locator("tbody tr")
        await page.get_by_role("navigation").get_by_role("link", name="Devices").click()
        await expect(main).to_contain_text("1 of 10,001 devices.")
        await expect(rows.first.locator("th, td")).to_contain_text(["fridge-4711", "silent", "min ago", "temp"])
        await check(page, "devices", pictures)

        for level in ("shops", "09"):
            await page.get_by_role("button", name=level, exact=True).click()
        await expect(main).to_contain_text("500 devices found under shops/09/, page 1 of 10.")
        await page.get_by_role("button", name="Only silent").click()
        await expect(rows).to_have_count(1)
        await page.get_by_role("link", name="fridge-4711").click()
        await expect(page.get_by_role("img", name="Chart of door_s, temp")).to_be_visible()
        await page.get_by_role("button", name="battery").click()
        await page.get_by_role("button", name="door_s").click()
        await expect(
            page.get_by_role("img", name="Chart of temp, battery", exact=True).locator("canvas")
        ).to_be_visible()
        await expect(page.get_by_role("table", name="Lines of the chart")).to_contain_text("battery right axis")
        await expect(main).to_contain_text("bytes of JSON, read as:")
        await check(page, "device", pictures)

        await page.get_by_role("link", name="All devices").click()
        await page.get_by_label("Search by name").fill("ONERROR")
        await expect(rows).to_have_count(1)
        await rows.get_by_role("link").click()
        await expect(page.locator("pre")).to_have_text(HOSTILE)
        await expect(page.get_by_role("img", name=f"Chart of {HOSTILE}, __proto__")).to_be_visible()
        await check(page, "hostile", pictures)


@pytest.mark.slow
async def test_an_operator_finds_the_silent_device_among_10_000_and_charts_it(tmp_path, browser):
    await find_the_silent_fridge(tmp_path, browser)


@pytest.mark.slow
async def test_200_mixed_devices_are_200_rows_and_a_dead_one_is_retired(tmp_path, browser, pictures):
    async with (
        edge_broker(tmp_path, mqtt={"payloads": [{"preset": one} for one in PRESETS]}, **STORED) as broker,
        MixedFleet(broker.mqtt_port, 200, rate=math.inf) as fleet,
        console_for(broker) as console,
    ):
        await fleet.run(rounds=2)
        for act, names in ((fleet.command, fleet.names), (fleet.power_off, list(fleet.names)[:7])):
            for name in names:
                act(name)
            await fleet.settle()
        async with opened(browser, f"{console.url}/cluster#{console.key}") as page:
            main, rows = page.get_by_role("main"), page.get_by_role("table", name="Devices").locator("tbody th")
            await page.set_viewport_size({"width": 390, "height": 664})
            await page.get_by_role("navigation").get_by_role("link", name="Devices").click()
            await expect(main).to_contain_text("7 of 200 devices.")
            await expect(main.get_by_text("offline", exact=True)).to_have_count(7)
            await expect(rows.first).to_be_in_viewport()
            await check(page, "fleet", pictures)
            listed = await rows.all_inner_texts()
            for number in (2, 3, 4):
                await page.get_by_role("button", name="Next").click()
                await expect(main).to_contain_text(f"page {number} of 4")
                listed += await rows.all_inner_texts()
            assert sorted(listed) == sorted(fleet.names)

            await page.get_by_role("button", name="Only silent").click()
            await page.get_by_role("link", name=listed[0], exact=True).click()
            await page.get_by_role("button", name="Retire").click()
            await page.get_by_role("dialog").get_by_role("button", name="Retire").click()
            await expect(main).to_contain_text("6 of 199 devices.")


@pytest.mark.slow
async def test_a_chart_has_states_all_digits_zoom_a_date_range_and_a_download(tmp_path, browser, pictures):
    meter = [{"station": "m", "kwh": round(1234567.1 + 0.4 * n, 1), "contact": n % 7 < 2} for n in range(20)]
    meter[5]["time"] = 946684800
    store(tmp_path, [(600 * (20 - n), one) for n, one in enumerate(meter)])
    async with console_of(tmp_path) as console, opened(browser, f"{console.url}/cluster#{console.key}") as page:
        await console.cluster.admin.define("high", "exists kwh then when kwh > 1234572 per station")
        await page.get_by_role("navigation").get_by_role("link", name="Devices").click()
        await page.get_by_role("link", name="m", exact=True).click()
        legend = page.get_by_role("table", name="Lines of the chart")
        await expect(legend.locator("td")).to_have_text(["1,234,567.1", "1,234,574.7"])
        await expect(legend).to_contain_text("high > 1234572")
        await expect(page.get_by_role("img", name="Chart of contact: false, true").locator("canvas")).to_be_visible()
        await expect(page.get_by_role("main")).to_contain_text("drawn at the time of their arrival")
        await check(page, "meter", pictures)
        async with page.expect_download() as download:
            await page.get_by_role("button", name="Download CSV").click()
        assert len((await (await download.value).path()).read_text().splitlines()) == 41

        plot = page.locator(".u-over").first
        await plot.hover()
        await page.mouse.down()
        await plot.hover(position={"x": 10, "y": 50})
        await page.mouse.up()
        await expect(legend.locator("td")).to_have_text(["1,234,567.5", "1,234,570.7"])
        await page.get_by_label("From", exact=True).fill("1999-12-01T00:00")
        await page.get_by_label("To", exact=True).fill("2000-02-01T00:00")
        await page.get_by_role("button", name="Show this period").click()
        await expect(legend.locator("td")).to_have_text(["1,234,569.1"] * 2)


async def save_screenshots(folder, target):
    async with chromium() as browser:
        for walk in (
            test_a_chart_has_states_all_digits_zoom_a_date_range_and_a_download,
            test_200_mixed_devices_are_200_rows_and_a_dead_one_is_retired,
            find_the_silent_fridge,
        ):
            await walk(Path(tempfile.mkdtemp(dir=folder)), browser, target)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        asyncio.run(save_screenshots(Path(scratch), Path(sys.argv[1])))
