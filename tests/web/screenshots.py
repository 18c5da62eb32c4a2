"""Takes the manual's screenshots from a running `kittiwake demo`.

python -m tests.web.screenshots [--data MADRID] [--folder FOLDER] [--all]
"""

import argparse
import asyncio
import io
import random
import tempfile
from pathlib import Path

from PIL import Image

from cluster.readings.generator import READINGS_AN_HOUR
from tests.support.web.browser import chromium, opened
from tests.support.web.demo import staying_demo
from tests.web.city_support import LARO, city

FOLDER = Path(__file__).parents[2] / "docs" / "images"
PHONE = {"width": 390, "height": 844, "device_scale_factor": 2, "is_mobile": True, "has_touch": True}
FOR_THE_MANUAL = {
    "desktop": ("?limit=40", {}),
    "station": ("?limit=40", {"color_scheme": "dark"}),
    "phone": ("?limit=40", {**PHONE, "locale": "es-ES"}),
    "wall": ("?wall&limit=40", {"width": 3840, "height": 2160, "color_scheme": "dark"}),
}
BLINDNESSES = ("protanopia", "deuteranopia", "tritanopia")
FOR_REVIEW = {
    "alarms": ("?quantity=o3&limit=40&hours=8&alarms", {}),
    **dict.fromkeys(BLINDNESSES, ("?limit=40", {})),
}
KEPT_WIDTH = 1920
RUSH_HOUR = "#map:has(.level-3)"
AWAITED = {
    "alarms": ".alarms",
    "sources": "#map:has(.source)",
    "wall": "#map:has(.level-2)",  # the wall display switches to ozone before red appears
}


async def take(browser, url, name, options, folder):
    async with opened(browser, url, reduced_motion="reduce", **options) as page:
        if name in BLINDNESSES:
            session = await page.context.new_cdp_session(page)
            await session.send("Emulation.setEmulatedVisionDeficiency", {"type": name})
        if name == "station":
            await page.locator(".row").first.click()
            await page.get_by_text("Show as a table").click()
            await page.locator("details tbody tr").nth(7 * 24 - 4).wait_for()  # wait for a week of history
            await page.get_by_text("Show as a table").click()
            await page.mouse.move(0, 0)
        await page.locator(".status" if name == "sources" else ".status.good").wait_for()
        await page.locator(AWAITED.get(name, RUSH_HOUR)).wait_for()
        image = Image.open(io.BytesIO(await page.screenshot()))
    image.thumbnail((KEPT_WIDTH, KEPT_WIDTH), Image.Resampling.LANCZOS)
    image.save(folder / f"{name}.webp", quality=88)


async def take_sources(browser, folder):
    """The demo announces no sources, so this picture has its own cluster, with walkers around the stations."""
    rng, stations = random.Random(2), LARO[-READINGS_AN_HOUR:]
    with tempfile.TemporaryDirectory() as data:
        async with city(Path(data), stations) as (url, client):
            for number, station in enumerate(rng.choices(stations, k=30)):
                lat, lon = rng.gauss(station["lat"], 0.008), rng.gauss(station["lon"], 0.008)
                place = (
                    {"lat": lat, "lon": lon} if number % 6 else {"lat": (lat, lat + 0.009), "lon": (lon, lon + 0.012)}
                )
                await client.advertise(place, no2=float)
            await take(browser, f"{url}/?limit=40&sources", "sources", {}, folder)


async def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", help="a folder of Madrid's files; without it, the made-up city")
    parser.add_argument("--folder", type=Path, default=FOLDER)
    parser.add_argument("--all", action="store_true", help="also the alarms, and three kinds of colour blindness")
    arguments = parser.parse_args()
    arguments.folder.mkdir(exist_ok=True)
    data = ("--data", arguments.data) if arguments.data else ()
    async with staying_demo("--limit", 30_000, *data) as demo, chromium() as browser:
        await demo.said("the replay continues")
        for name, (query, options) in (FOR_THE_MANUAL | (FOR_REVIEW if arguments.all else {})).items():
            await take(browser, await demo.url() + query, name, options, arguments.folder)
        await take_sources(browser, arguments.folder)
        print(demo.output)


if __name__ == "__main__":
    asyncio.run(main())
