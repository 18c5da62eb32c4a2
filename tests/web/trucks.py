"""A refrigerated fleet on the road. `python -m tests.web.trucks FOLDER` saves screenshots of its page."""

import asyncio
import json
import math
import sys
import tempfile
import time
from pathlib import Path

from playwright.async_api import expect

from tests.support.web.browser import chromium, opened
from tests.web.city_support import city

SINGLE = {"set": "Cold chain", "quantity": "temp", "averaging": "reading", "unit": "°C"}
LIMITS = [
    SINGLE | {"name": "Chilled", "low": 2, "value": 8},
    SINGLE | {"name": "Frozen", "value": -18, "where": {"kind": "freezer"}},
]


def settings(folder):
    """Write the limits into a folder, and return the `web` settings."""
    (folder / "limits.yaml").write_text(json.dumps({"limits": LIMITS}))
    return {
        "readings": {"station": "truck"},
        "noun": {"en": ["truck", "trucks"], "es": ["camión", "camiones"]},
        "limits": str(folder / "limits.yaml"),
        "quantities": ["temp", "door", "status"],
    }


def report(number, now, ago_s):
    """Return what a truck reported some seconds ago.

    Every fifth is a freezer. Truck 5 began to thaw 30 minutes ago, 7 is warm, 12 is too cold, and 3 was warm for 20
    minutes two hours ago.
    """
    freezer, minutes = number % 5 == 0, ago_s // 60
    temp = (-21 if freezer else 5) + math.sin(number + ago_s / 900) * (1.2 if freezer else 2.6)
    faults = {5: (minutes < 30, -12.4), 7: (minutes < 12, 10.6), 12: (minutes < 6, 1.2), 3: (120 <= minutes < 140, 13)}
    faulty, wrong = faults.get(number, (False, 0))
    angle, radius = 2.4 * number - ago_s / 9000, 0.05 * math.sqrt(number) * (1 + 0.1 * math.sin(ago_s / 700 + number))
    unloading = (minutes + 11 * number) % 60 < 8
    return {
        "truck": f"truck-{number}",
        "kind": "freezer" if freezer else "chiller",
        "time": now - ago_s,
        "temp": wrong if faulty else round(temp, 1),
        "door": unloading,
        "status": "unloading" if unloading else "parked" if number % 9 == 0 else "driving",
        "lat": round(48.14 + radius * math.sin(angle), 5),
        "lon": round(11.57 + 1.8 * radius * math.cos(angle), 5),
    }


def past(numbers, now, seconds, step_s=60):
    return [report(number, now, ago_s) for ago_s in range(seconds, 59, -step_s) for number in numbers]


async def save_screenshots(folder, target):
    now, numbers = int(time.time()), range(1, 40)
    stored = [one for one in past(numbers, now, 4 * 3600) if one["time"] < now - 240] + past([40], now - 600, 3600)
    async with (
        chromium() as browser,
        city(folder, (), stored, **settings(folder)) as (url, publisher),
        opened(browser, url, 1360, 850) as page,
    ):
        await expect(page.locator(".row")).to_have_count(40)
        for ago_s in range(240, -1, -60):
            await publisher.publish_many([report(one, now, ago_s) for one in numbers])
            await expect(page.locator(f'.disc[data-station="truck-5"][data-time="{now - ago_s}"]')).to_be_visible()
        await page.screenshot(path=target / "fleet-desktop.png")
        await page.get_by_role("button", name="Alarms", exact=True).click()
        await expect(page.locator(".alarms li").first).to_be_visible()
        await page.screenshot(path=target / "fleet-alarms.png")
        await page.goto(f"{url}/?station=truck-5")
        await expect(page.locator(".state-history")).to_have_count(2)
        await page.screenshot(path=target / "fleet-truck.png")
        for name, query, shown in (
            ("phone", "", ".row"),
            ("phone-door", "?quantity=door&station=truck-5&lang=es", ".state-history + .state-history"),
        ):
            async with opened(browser, f"{url}/{query}", 390, 844) as phone:
                await expect(phone.locator(shown).first).to_be_visible()
                await phone.screenshot(path=target / f"fleet-{name}.png", full_page=bool(query))
        await page.emulate_media(color_scheme="dark")
        await page.goto(f"{url}/?quantity=status&find=unl")
        await expect(page.locator(".row").first).to_be_visible()
        await page.screenshot(path=target / "fleet-status.png")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        asyncio.run(save_screenshots(Path(scratch), Path(sys.argv[1])))
