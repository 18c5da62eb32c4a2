"""Tests the map in Chromium against real clusters: correctness during scaling, a killed web server, the demo.

KITTIWAKE_CHANGES=100 pytest -s --slow tests/live/test_web.py   the full size, as in docs/benchmarks/edges-and-sinks.md
"""

import asyncio
import itertools
import json
import math
import os
import random
import re
import signal
import time
from pathlib import Path

import pytest
from playwright.async_api import expect

from actors.broker.clients.admin_client import open_admin
from bench import viewers
from cluster import connect
from cluster.config import load_config
from cluster.readings import open_readings
from tests.live.map_oracle import RECORDER, MapOracle
from tests.support.outside import MADRID_2017, needs_madrid
from tests.support.processes import PATIENT, Up, eventually, lives, tree
from tests.support.waiting import deadline
from tests.support.web.browser import CHROMIUM, chromium, opened
from tests.support.web.demo import staying_demo

pytestmark = [pytest.mark.live, pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium")]

CHANGES = int(os.environ.get("KITTIWAKE_CHANGES", "30"))
ANSWERED = """() => {
  const [asked, shown] = [new URLSearchParams(location.search), document.querySelector("main").dataset];
  return (asked.get("quantity") ?? "no2") === shown.quantity && (asked.get("area") ?? "") === shown.area;
}"""
NOTE_FIRST_PICTURE = """new MutationObserver(() => {
  if (document.querySelector(".pin .disc")) window.firstPictureMs ??= performance.now();
}).observe(document, { subtree: true, childList: true })"""
ROOF = {"station": "roof", "lat": 40.4, "lon": -3.7}
SLOW_PHONE = {"offline": False, "latency": 150, "downloadThroughput": 200_000, "uploadThroughput": 94_000}


@pytest.fixture(scope="module")
def up(tmp_path_factory):
    ports = {section: {"port": 0} for section in ("client_port", "metrics", "mqtt", "web")}
    up = Up(tmp_path_factory.mktemp("web"), name="web", **ports)
    try:
        up.start()
        asyncio.run(eventually(lambda: "the map: " in up.stderr))
        yield up
    finally:
        up.kill_everything()


def url_of(up):
    return re.search(r"the map: (\S+)", up.stderr)[1]


def web_pid(process):
    (pid,) = (pid for pid in tree(process.pid) if b"\0actors.services.web\0" in command_line(pid))
    return pid


def command_line(pid):
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return b""


async def until(page, condition):
    async with deadline():
        while not await page.evaluate(condition):
            await asyncio.sleep(0.03)


async def change_question(page, rng):
    """Choose another pollutant or another area, as a visitor does; now and then another limit as well."""
    if rng.random() < 0.5:
        await page.locator("[aria-label=Quantity] [aria-pressed=false]").nth(rng.randrange(5)).dispatch_event("click")
    elif "area=" in page.url and rng.random() < 0.4:
        await page.get_by_text("Everywhere").dispatch_event("click")
    else:
        moves = ["ArrowLeft", "ArrowRight", "ArrowUp", "ArrowDown"] if "area=" in page.url else ["Equal"]
        await page.locator("#map").press(rng.choice(moves))
        await page.get_by_text("Visible area").dispatch_event("click")
    if rng.random() < 0.3:
        # Limits for single readings have another colour scale, which tests/web/test_fleet.py checks.
        labels = await page.locator("select option").all_text_contents()
        means = [index for index, label in enumerate(labels) if "each reading" not in label]
        await page.locator("select").select_option(index=rng.choice(means))
        await page.locator("#limit").fill(str(rng.randint(5, 60)))


async def scale_and_kill(up):
    admin = open_admin(load_config(up.config_path))
    await admin.scale(matchers=3)
    matchers = [row["pid"] for row in (await admin.status())["members"] if row["layer"] == "matcher"]
    assert len(matchers) == 3
    assert matchers[1] in tree(up.process.pid)
    await asyncio.sleep(2)
    killed_s = time.time()
    os.kill(matchers[1], signal.SIGKILL)
    await eventually(lambda: "recovered matcher" in up.stderr)
    await admin.scale(matchers=1)
    return killed_s


@needs_madrid
def test_the_map_matches_the_oracle_while_queries_change_and_matchers_join_die_and_leave(up):
    oracle, rng = MapOracle(), random.Random(2017)
    readings = open_readings(MADRID_2017)
    hours = (list(hour) for _, hour in itertools.groupby(readings, lambda one: one["time"]))
    done = asyncio.Event()

    async def replay(publisher):
        while not done.is_set():
            await publisher.publish_many(oracle.publishing(next(hours)), ack="none", valid_for=900)
            await asyncio.sleep(1)

    async def scenario():
        async with connect(up.endpoints[0]) as publisher, chromium() as browser:
            for hour in itertools.islice(hours, 12):
                await publisher.publish_many(oracle.publishing(hour), valid_for=900)
            async with opened(browser, url_of(up), 1000, 640, reduced_motion="reduce") as page:
                await expect(page.locator(".row")).to_have_count(24)
                await page.evaluate(RECORDER)
                replaying, scaling = asyncio.create_task(replay(publisher)), asyncio.create_task(scale_and_kill(up))
                changes = itertools.count()
                while next(changes) < CHANGES or not scaling.done():
                    await change_question(page, rng)
                    if rng.random() < 0.8:
                        await until(page, ANSWERED)
                killed_s = await scaling
                done.set()
                await replaying
                await page.get_by_text("Everywhere").click()
                await until(page, ANSWERED)
                async with deadline():
                    while oracle.due_since_s(await page.evaluate("record(), states.at(-1)")) < math.inf:
                        await asyncio.sleep(0.1)
                return json.loads(await page.evaluate("JSON.stringify(states)")), killed_s

    states, killed_s = asyncio.run(scenario())
    questions = {(state["quantity"], state["area"]) for state in states}
    values = sum(len(state["marks"]) for state in states)
    assert len(questions) > CHANGES / 5
    assert values > CHANGES * 5
    print(f"\n{values} values in {len(states)} states of {len(questions)} different questions")
    scaling_s, whole_s = oracle.check([state for state in states if state["at"] < killed_s]), oracle.check(states)
    print(f"longest time without a due update: {scaling_s:.2f} s while scaling out, {whole_s:.2f} s with the kill")


async def first_view(browser, url, *, slow):
    """Return the milliseconds to the first value on the map, and the bytes of the page, with an empty cache."""
    async with opened(browser, "about:blank") as page:
        await page.add_init_script(NOTE_FIRST_PICTURE)
        if slow:
            session = await page.context.new_cdp_session(page)
            await session.send("Network.enable")
            await session.send("Network.emulateNetworkConditions", SLOW_PHONE)
        await page.goto(url)
        await expect(page.locator("h1")).to_contain_text("The air of")
        sizes = await page.evaluate("performance.getEntries().map((entry) => entry.transferSize ?? 0)")
        return round(await page.evaluate("firstPictureMs")), sum(sizes)


def test_a_killed_web_process_is_started_again_and_the_open_page_goes_on(up):
    async def scenario():
        async with connect(up.endpoints[0]) as publisher, chromium() as browser:
            await publisher.publish({**ROOF, "no2": 771}, valid_for=900)
            async with opened(browser, url_of(up)) as page:
                await expect(page.locator(".pill").first).to_have_text("771")
                os.kill(web_pid(up.process), signal.SIGKILL)
                await publisher.publish({**ROOF, "no2": 772}, valid_for=900)
                await expect(page.locator(".pill").first).to_have_text("772")

    asyncio.run(scenario())
    assert "the web process has ended (signal 9) and is started again" in up.stderr


@pytest.mark.slow
def test_the_first_view_and_many_viewers_are_measured(up):
    async def scenario():
        async with connect(up.endpoints[0]) as publisher, chromium() as browser:
            await publisher.publish({**ROOF, "no2": 770}, valid_for=900)
            for slow in (False, True):
                print(f"\nfirst view (ms, bytes), {slow=}:", await first_view(browser, url_of(up), slow=slow))

    asyncio.run(scenario())
    figures = asyncio.run(viewers.measure(up.endpoints[0], url_of(up), web_pid(up.process), viewers=20, seconds=0.4))
    assert figures["full, viewers"]["disconnected"] == 0
    assert figures["full, web hung"]["publications_per_s"] > 0


@pytest.mark.slow
def test_a_hung_web_process_does_not_keep_the_cluster_from_stopping(up):
    pid = web_pid(up.process)
    os.kill(pid, signal.SIGSTOP)
    assert up.stop(signal.SIGINT) == 0
    assert not lives(pid)
    assert "Traceback" not in up.stderr


def test_the_demo_goes_on_in_the_browser_and_grows_until_it_is_interrupted(tmp_path):
    ports = {section: {"port": 0} for section in ("client_port", "metrics", "mqtt", "web")}
    timing = {"role_lost_ms": PATIENT.role_lost_ms}
    (tmp_path / "demo.yaml").write_text(
        json.dumps({"name": "demo", "data_directory": "data", "timing": timing, **ports})
    )

    async def scenario():
        async with (
            chromium() as browser,
            staying_demo("--limit", 2000, "--config", tmp_path / "demo.yaml") as demo,
            opened(browser, await demo.url(), reduced_motion="reduce") as page,
        ):
            await demo.said(r"the cluster behind it: \S+/cluster \(its key")
            await expect(page.locator(".row")).to_have_count(24)
            await expect(page.locator(".status")).to_contain_text("replay")
            await demo.said("now with 2 matchers")
            await expect(page.locator(".state .chip")).to_have_text(
                ["2,000 readings, all delivered", "now with 2 matchers"]
            )
            await expect(page.locator(".clock")).not_to_have_text(await page.locator(".clock").text_content())
            pid = web_pid(demo.process)
            assert await demo.interrupt() == 0
            await expect(page.locator(".status")).to_contain_text("no connection since")
            assert not lives(pid)
            assert "Traceback" not in demo.output

    asyncio.run(scenario())
