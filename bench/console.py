"""Measures how soon each console page appears for a large fleet, and what ten open pages cost a subscriber.

A single-process broker stores the fleet's readings and runs one condition, beside its web process. While the fleet
publishes, Chromium loads each page into a new tab without a cache. A page has appeared when the first answer to each of
its requests is drawn.

The requests that Chromium made are then repeated once a second for ten pages, without the browser, which in practice
runs on another computer. Phases with and without the pages alternate, and each pair gives one ratio of p99 latencies.

    python -m bench.console
"""

import argparse
import asyncio
import contextlib
import itertools
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from typing import Any, cast

import aiohttp
import numpy as np

from actors.broker.edge.broker import single_process_broker
from actors.services.web.child import web_child
from actors.services.web.console.key import new_key
from bench.common.environment import environment
from bench.common.machine_lock import run_alone
from bench.common.printing import show
from bench.common.process import cpu_s, rss_mb, run
from bench.common.workers import Workers
from cluster.client import connect
from cluster.config import config_from

SIZES = {
    "large": {"devices": 10_000, "stored": 20, "loads": 3, "pairs": 3, "phase_s": 10.0, "segment_age_s": 5.0},
    "tiny": {"devices": 200, "stored": 2, "loads": 1, "pairs": 1, "phase_s": 1.0, "segment_age_s": 0.2},
}
"""`stored` is the number of earlier readings of each device, and `loads` how often Chromium loads each page."""
INTERVAL_S = 10.0
BATCH_S = 0.01
PAGES = 10
GOALS = {"appears_ms": 1000, "p99_ratio": 1.2}

_TIMING = """
window.timing = {asked: new Map(), drawn: new Map(), failed: []};
const original = window.fetch;
window.fetch = async (url, options) => {
  timing.asked.set(url, options.body);
  const response = await original(url, options);
  if (!response.ok) timing.failed.push(url);
  const json = response.json.bind(response);
  const drawn = () => timing.drawn.has(url) || timing.drawn.set(url, performance.now());
  response.json = () => json().finally(() => requestAnimationFrame(() => setTimeout(drawn)));
  return response;
};
"""
_SETTLED = """() => timing.drawn.size > 1 && timing.drawn.size === timing.asked.size
    && performance.now() > Math.max(...timing.drawn.values()) + 200"""
_RESULT = "() => [Math.max(...timing.drawn.values()), [...timing.asked], timing.failed]"

Requests = list[tuple[str, str]]


def readings(devices: int) -> Iterator[dict[str, Any]]:
    """Yield the devices' readings in turn, for ever. One device in a hundred is too warm."""
    rng = random.Random(1)
    for number in itertools.cycle(range(devices)):
        yield {
            "station": f"fridge-{number}",
            "topic": f"shops/{number // 100}/{number}",
            "temp": round(rng.uniform(2, 7) + 10 * (number % 100 == 0), 1),
            "battery": rng.randrange(3000, 3300),
            "sent_s": time.monotonic(),
        }


async def fleet(url: str, devices: int, stored: int, pipe: Any) -> None:
    """Publish and receive the readings. Answer each True on the pipe with the latencies since the last one."""
    source, published = readings(devices), 0
    latencies_s: list[float] = []
    async with connect(url) as publisher, connect(url) as subscriber:
        await publisher.publish_many(itertools.islice(source, devices * stored))
        stream = await subscriber.subscribe("exists sent_s")

        async def publish() -> None:
            nonlocal published
            begun_s = time.monotonic()
            for step in itertools.count(1):
                await asyncio.sleep(begun_s + step * BATCH_S - time.monotonic())
                count = int(step * BATCH_S * devices / INTERVAL_S) - published
                published += await publisher.publish_many(list(itertools.islice(source, count)))

        async def receive() -> None:
            while taken := await stream.take():
                latencies_s.extend(time.monotonic() - cast(float, one.attributes["sent_s"]) for one in taken)

        async with asyncio.TaskGroup() as group:
            tasks, reported = [group.create_task(publish()), group.create_task(receive())], 0
            pipe.send("ready")
            while await asyncio.to_thread(pipe.recv):
                pipe.send(latencies_s[reported : (reported := len(latencies_s))])
            tasks[0].cancel()
            async with asyncio.timeout(30):  # every reading must arrive
                while len(latencies_s) < published:
                    await asyncio.sleep(0.01)
            tasks[1].cancel()
    pipe.send(published)


async def load_pages(url: str, key: str, loads: int) -> tuple[dict[str, list[float]], list[Requests]]:
    """Return the times in which each page appeared in Chromium, and the requests of each page."""
    from tests.support.web.browser import chromium, opened

    times_ms: dict[str, list[float]] = {}
    requests = {}
    async with chromium() as browser:
        async with opened(browser, f"{url}cluster#{key}") as page:
            links = page.get_by_role("navigation", name="Screens").get_by_role("link", include_hidden=True)
            await links.first.wait_for()
            screens = await links.evaluate_all("links => [...new Set(links.map((one) => one.hash))]")
        for screen in [*screens, "#/devices?device=fridge-7", "#/devices?search=fridge-12"] * loads:
            async with opened(browser, "about:blank") as page:
                await page.add_init_script(f"sessionStorage.setItem('kittiwake-console', {key!r}); {_TIMING}")
                await page.goto(f"{url}cluster{screen}")
                while not await page.evaluate(_SETTLED):
                    await asyncio.sleep(0.1)
                appeared_ms, asked, failed = await page.evaluate(_RESULT)
            if failed:
                raise RuntimeError(f"the page {screen} got errors for {failed}")
            print(f"{screen} appeared in {appeared_ms:.0f} ms", file=sys.stderr)
            times_ms.setdefault(screen[2:], []).append(appeared_ms)
            requests[screen] = [(path, body) for path, body in asked if not path.endswith("/about")]
    return times_ms, list(requests.values())


async def consoles(url: str, key: str, devices: int, loads: int, pipe: Any) -> None:
    """Send the pages' times, and then keep PAGES pages open for each duration that arrives on the pipe."""
    headers = {"X-Kittiwake-Token": key, "Content-Type": "application/json"}
    async with aiohttp.ClientSession(headers=headers, raise_for_status=True) as http:

        async def ask(path: str, body: str) -> Any:
            async with http.post(url + path, data=body) as response:
                return await response.json()

        async def keep_open(requests: Requests, begun_s: float, seconds: float) -> None:
            for second in range(round(seconds)):
                await asyncio.sleep(begun_s + second - time.monotonic())
                await asyncio.gather(*itertools.starmap(ask, requests))

        async with asyncio.timeout(120):
            while (listed := await ask("cluster/devices", "{}"))["total"] != devices or listed["note"]:
                await asyncio.sleep(0.2)
            times_ms, pages = await load_pages(url, key, loads)
        pipe.send(times_ms)
        while seconds := await asyncio.to_thread(pipe.recv):
            # The last pages are those of the devices, which cost most.
            chosen, now_s = zip(range(PAGES), itertools.cycle(pages[-2:] + pages[:-2])), time.monotonic()
            await asyncio.gather(*(keep_open(page, now_s + place / PAGES, seconds) for place, page in chosen))
            pipe.send("closed")


def _process(work: Any, *arguments: object, pipe: Any) -> None:
    run(work(*arguments, pipe))


def _spread(values: list[float]) -> dict[str, float]:
    return {
        name: round(of(values), 2) for name, of in (("median", statistics.median), ("lowest", min), ("highest", max))
    }


async def measure(size: dict[str, Any], folder: str) -> dict[str, Any]:
    ports = {"client_port": {"port": 0}, "mqtt": {"port": 0}, "web": {"port": 0}, "metrics": {"enabled": False}}
    output = {"path": "output", "all": True, "segment_age_s": size["segment_age_s"]}
    config = config_from({"name": "console", "data_directory": folder, "output": output, **ports})
    p99_ms: dict[bool, list[float]] = {False: [], True: []}
    cores: dict[bool, list[float]] = {False: [], True: []}
    async with single_process_broker(config) as broker, web_child(config, print) as web:
        assert web is not None
        assert web.process is not None
        await broker.admin.define("warm", "temp is number then when temp > 8 per station")
        with contextlib.closing(Workers()) as workers:
            workers.start("fleet", _process, fleet, broker.url, size["devices"], size["stored"])
            await workers.receive("fleet")
            workers.start("consoles", _process, consoles, web.url, new_key(config), size["devices"], size["loads"])
            times_ms = await workers.receive("consoles")
            await asyncio.sleep(size["phase_s"] / 5)  # until the browser has gone
            for has_pages in [False, True] * size["pairs"]:
                workers.send("fleet", True)
                await workers.receive("fleet")
                begun_s, used_s = time.monotonic(), cpu_s(web.process.pid)
                if has_pages:
                    workers.send("consoles", size["phase_s"])
                    await workers.receive("consoles")
                await asyncio.sleep(begun_s + size["phase_s"] - time.monotonic())
                workers.send("fleet", True)
                p99_ms[has_pages].append(1000 * float(np.quantile(await workers.receive("fleet"), 0.99)))
                cores[has_pages].append((cpu_s(web.process.pid) - used_s) / (time.monotonic() - begun_s))
            workers.send("consoles", 0)
            workers.send("fleet", False)
            delivered, web_mb = await workers.receive("fleet"), round(rss_mb(web.process.pid))
    appears = {name: _spread(times) for name, times in times_ms.items()}
    ratio = _spread([loaded / alone for alone, loaded in zip(p99_ms[False], p99_ms[True], strict=True)])
    reached = {"appears_ms": max(one["median"] for one in appears.values()), "p99_ratio": ratio["median"]}
    return {
        "devices": size["devices"],
        "delivered": delivered,
        "appears_ms": appears,
        "p99_ms_without_pages": _spread(p99_ms[False]),
        "p99_ms_with_pages": _spread(p99_ms[True]),
        "p99_ratio": ratio,
        "web_cores_without_pages": _spread(cores[False]),
        "web_cores_with_pages": _spread(cores[True]),
        "web_mb": web_mb,
        "goals": {name: {"at_most": goal, "is_met": reached[name] <= goal} for name, goal in GOALS.items()},
        "environment": environment(),
    }


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="bench.console", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--size", choices=SIZES, default="large")
    parser.add_argument("--json", action="store_true", help="one JSON object on stdout")
    options = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory(prefix="kittiwake-console-") as folder, contextlib.redirect_stdout(sys.stderr):
        results = run(measure(SIZES[options.size], folder))
    show(results, as_json=options.json)
    return 0


if __name__ == "__main__":
    sys.exit(run_alone(main))
