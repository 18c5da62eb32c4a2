"""The Devices screen in Chromium. `python -m tests.web.test_devices_page FOLDER` also saves screenshots."""

import asyncio
import math
import sys
import tempfile
from pathlib import Path

import pytest
from playwright.async_api import expect

from tests.support.web.browser import chromium, opened
from tests.web.console_site import console_of
from tests.web.support import HOSTILE, check_screen, message, store


def reading(number, age_s):
    """Return a fridge's reading. Fridge 4711 warmed up before it stopped."""
    temp = round(5 + math.sin(number + age_s / 5000) + (number == 4711) * 6 * math.exp(-age_s / 6000), 1)
    numbers = {"temp": temp, "battery": round(3100 + age_s / 400), "door_s": age_s // 60 % 7}
    topic, payload = f"shops/{number // 500:02}/{number}", str(numbers).replace("'", '"').encode()
    return age_s, message(topic, payload, station=f"fridge-{number}", **numbers)


async def find_the_silent_fridge(folder, browser, pictures=None):
    async def check(name):
        for width in (390, 1280) if pictures else ():
            await page.set_viewport_size({"width": width, "height": 1500 if width < 500 else 1000})
            await asyncio.sleep(0.3)
            await page.screenshot(path=pictures / f"{name}-{width}.png")
        await check_screen(page)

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
        await check("devices")

        for level in ("shops", "09"):
            await page.get_by_role("button", name=level, exact=True).click()
        await expect(main).to_contain_text("500 devices found under shops/09/, page 1 of 10.")
        await page.get_by_role("button", name="Only silent").click()
        await expect(rows).to_have_count(1)
        await page.get_by_role("link", name="fridge-4711").click()
        await page.get_by_role("button", name="temp").click()
        await page.get_by_role("button", name="door_s").click()
        await expect(
            page.get_by_role("img", name="Chart of battery, temp", exact=True).locator("canvas")
        ).to_be_visible()
        await expect(page.get_by_role("table", name="Lines of the chart")).to_contain_text("temp right axis")
        await expect(main).to_contain_text("bytes of JSON, read as:")
        await check("device")

        await page.get_by_role("link", name="All devices").click()
        await page.get_by_label("Search by name").fill("ONERROR")
        await expect(rows).to_have_count(1)
        await rows.get_by_role("link").click()
        await expect(page.locator("pre")).to_have_text(HOSTILE)
        await expect(page.get_by_role("img", name=f"Chart of {HOSTILE}, __proto__")).to_be_visible()
        await check("hostile")


@pytest.mark.slow
async def test_an_operator_finds_the_silent_device_among_10_000_and_charts_it(tmp_path, browser):
    await find_the_silent_fridge(tmp_path, browser)


async def save_screenshots(folder, target):
    async with chromium() as browser:
        await find_the_silent_fridge(folder, browser, target)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        asyncio.run(save_screenshots(Path(scratch), Path(sys.argv[1])))
