"""Takes the screenshots of the console's manual, from a real cluster whose autoscaler adds matchers. About a minute.

python -m tests.web.console_screenshots            rewrites the manual's pictures
python -m tests.web.console_screenshots FOLDER     every screen, also dark and on a phone, and while a matcher is dead
"""

import asyncio
import contextlib
import io
import itertools
import math
import os
import random
import signal
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

from PIL import Image
from playwright.async_api import expect

from actors.launch import launch
from actors.services.web.console.key import new_key
from actors.services.web.site import Site
from cluster import connect
from cluster.config import config_from
from cluster.readings import CityGenerator
from tests.support.sinks import Receiver
from tests.support.sinks import publish as publish_to
from tests.support.web.browser import accessibility_findings, chromium, opened, served
from tests.web.console_site import fleet_console_of
from tests.web.fleet_site import WARM, truck
from tests.web.screenshots import FOLDER as MANUAL
from tests.web.support import BOSS, fleet_with_a_past, store

POLICY = """\
apiVersion: kittiwake/v1
kind: ScalingPolicy
metadata: {name: by-subscriptions}
evaluate_interval_s: 1
look_back_period_s: 2
metrics_interval_s: 1
layers:
  matcher:
    max_replicas: 2
    triggers: [{type: memory, metric: subscriptions, target_per_replica: 300}]
    upscale_delay_s: 10
guards: {warmup_s: 1, min_gain: 0, require_placeable: false}
"""
READERS = {
    "archive": ["true"],
    "health-office": ["o3 > 120", 'no2 > 200 and station_type in ("UT", "UF") and altitude < 100'],
    "harbour-school": ["near(lat, lon, 41.35, 2.25, 2000) and (no2 > 20 or pm10 > 50)"],
    "citizens-app": [f"pm25 > {20 + step / 10}" for step in range(500)],
}


async def read(url, name, filters):
    async with connect(url, client_id=name) as client:
        async for _ in await client.subscribe_many(filters):
            pass


async def hang(url):
    async with connect(url, client_id="street-display", receive_window=16) as client:
        await client.subscribe('no2 > 10 and station_type == "UT"', policy="drop_newest")
        await asyncio.Future()


async def publish(url):
    readings = iter(CityGenerator(1_000_000))
    async with connect(url, client_id="gateway") as client:
        while some := list(itertools.islice(readings, round(60 + 30 * math.sin(time.monotonic() / 8)))):
            await client.publish_many(some)
            await asyncio.sleep(0.05)


@contextlib.asynccontextmanager
async def busy_cluster(folder):
    """Yield a cluster with a publisher and subscribers, of which one hangs, and the address of its console."""
    (folder / "policy.yaml").write_text(POLICY)
    settings = {"name": "laro", "data_directory": str(folder / "data"), "autoscaler": str(folder / "policy.yaml")}
    settings |= {"client_port": {"port": 0}, "metrics": {"port": 0}, "flow": {"queue_messages": 500}}
    settings |= {"processes": {"placement": "separate"}}
    config = config_from(settings | {"output": {"path": "output", "all": True}, "timing": {"role_lost_ms": 30_000}})
    async with launch(config) as broker, served(Site(config, partial(connect, broker.endpoints[0]))) as site:
        url = broker.endpoints[0]
        clients = asyncio.gather(publish(url), hang(url), *(read(url, *reader) for reader in READERS.items()))
        try:
            yield broker, f"{site}/cluster#{new_key(config)}"
        finally:
            clients.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await clients


async def screens(page):
    """Open one screen after the other; yield the name of each when it is complete."""
    main, tabs = page.get_by_role("main"), page.get_by_role("navigation")
    await tabs.get_by_text("More").click()
    await expect(main).to_contain_text("Matchers 1 → 2 done")
    await expect(main).to_contain_text("dropped at a full queue")
    await asyncio.sleep(3)  # the new matcher has rates after two reports
    await expect(main).to_contain_text("99% within")
    yield "cluster"
    await tabs.get_by_text("Clients").click()
    await expect(main).to_contain_text("The busiest subscriptions")
    yield "clients"
    await page.get_by_label("Why? street-display").click()
    await page.get_by_label("A filter").fill('station == "Plaza Mayor" and no2 > 20')
    await page.keyboard.press("Enter")
    await expect(page.locator(".choice", has_text="Plaza Mayor").filter(has_text="no2").nth(1)).to_be_attached()
    await page.get_by_role("radio", name="no2").first.check()
    await expect(main).to_contain_text("Queued ended here")
    yield "why"
    await tabs.get_by_text("Try").click()
    await page.get_by_label("Filter").fill("station starts_with 'Plaza' and (no2 > 60 or pm10 > 50)")
    await expect(page.get_by_role("region", name="Live").get_by_role("listitem")).to_have_count(8)
    yield "try"
    await tabs.get_by_text("Size").click()
    await expect(main).to_contain_text("Why not more?")
    yield "size"


async def save(page, path, full_page=True):
    picture = Image.open(io.BytesIO(await page.screenshot(full_page=full_page)))
    await asyncio.to_thread(picture.save, path.with_suffix(".webp"), lossless=True)


async def save_in_all_looks(page, folder, name):
    await save(page, folder / name)
    print(name, await accessibility_findings(page) or "has no accessibility finding")
    size = page.viewport_size
    await page.emulate_media(color_scheme="dark")
    await page.set_viewport_size({"width": 390, "height": 844})
    await save(page, folder / f"{name}-phone")
    await page.emulate_media(color_scheme="light")
    await page.set_viewport_size(size)


async def save_health(folder):
    """Photograph the first screen of a fleet whose webhook fails."""
    with tempfile.TemporaryDirectory() as data:
        async with (
            fleet_with_a_past(Path(data), conditions={"warm": WARM}) as (console, hook),
            chromium() as browser,
            opened(browser, f"{console.url}/cluster#{console.key}", height=640) as page,
        ):
            hook.respond = lambda _: 503
            await publish_to(console.cluster, [truck("acme-5", 11), truck("bolt-9", 9)], **BOSS)
            for text in ("10,000 2 silent", "2 not acknowledged", "2 queued", "does not deliver"):
                await expect(page.get_by_role("main")).to_contain_text(text)
            await save(page, folder / "console-health")


async def save_device(folder):
    """Photograph the page of a truck whose cooling has failed, for the README."""
    noise, readings = random.Random(1), []
    for age_min in range(0, 24 * 60, 5):
        temp = 4.5 + 0.6 * math.sin(age_min / 25) + noise.gauss(0, 0.1) + max(0, 3.9 - age_min / 15)
        readings.append((60 * age_min, {"truck": "truck-7", "customer": "acme", "temp": round(temp, 1)}))
    with tempfile.TemporaryDirectory() as data:
        store(Path(data), readings)
        sections = {"conditions": {"warm": WARM}, "output": {"path": "output", "all": True}}
        async with (
            Receiver() as hook,
            fleet_console_of(Path(data), hook, "exists condition", **sections) as console,
            chromium() as browser,
            opened(browser, f"{console.url}/cluster#{console.key}", height=880) as page,
        ):
            await publish_to(console.cluster, [readings[0][1]], **BOSS)
            await page.get_by_role("navigation").get_by_text("Devices").click()
            await page.get_by_role("link", name="truck-7").click()
            await expect(page.locator("canvas").first).to_be_visible()
            await expect(page.get_by_role("main")).to_contain_text("1 active alarm")
            await save(page, folder / "console-device", full_page=False)


async def main(folder):
    (folder or MANUAL).mkdir(exist_ok=True)
    await save_health(folder or MANUAL)
    await save_device(folder or MANUAL)
    with tempfile.TemporaryDirectory() as data:
        async with busy_cluster(Path(data)) as (broker, url), chromium() as browser, opened(browser, url) as page:
            async for name in screens(page):
                if folder is not None:
                    await save_in_all_looks(page, folder, name)
                elif name in ("cluster", "why"):
                    await save(page, MANUAL / f"console-{name}")
            if folder is not None:
                await page.get_by_role("navigation").get_by_text("More").click()
                members = (await broker.admin.status())["members"]
                os.kill(next(one["pid"] for one in members if one["layer"] == "matcher"), signal.SIGKILL)
                await asyncio.sleep(1.5)
                await save(page, folder / "recovery")


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]) if sys.argv[1:] else None))
