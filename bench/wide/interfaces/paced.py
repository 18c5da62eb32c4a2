"""Installations that are far from saturated: an edge, a gateway and a default `kittiwake up` at fixed, low rates."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import aiohttp
import psutil
import yaml

from bench.common.brokers import START_S
from bench.common.servers import LOOPBACK, unused_port
from bench.wide.case import Place, Server, Setup, Trial, expect
from bench.wide.counters import descendants
from bench.wide.inputs import QUANTITIES, Reading, readings, station_name
from bench.wide.mqtt_client import DEVICES, Fleet, messages_of
from bench.wide.setups import kittiwake
from cluster import connect

REPORT_S = 10
"""The interval of a device's readings, in the cases about the history."""
SEGMENT_S = 5.5
"""After this time, a reading is in a committed segment of the output."""
REFRESH_S = 3.0
"""How often the map's page requests an open chart and the station's track."""
CHARTED, QUANTITY = station_name(0), QUANTITIES[0]
LEAD_IN_SHARE = 0.2
"""The unmeasured load before a steady case, as a share of its duration."""


def _located(reading: Reading) -> Reading:
    """Give a reading its station's position, in place of `n`, which the history would keep as a sixth quantity."""
    number = int(reading["station"].rpartition("-")[2])
    values = {name: value for name, value in reading.items() if name != "n"}
    return values | {"lat": round(40.3 + number % 20 / 100, 2), "lon": round(-3.8 + number // 20 / 100, 2)}


def _station_readings(trial: Trial | Place, count: int, stations: int) -> list[Reading]:
    return [_located(one) for one in readings(trial.rng, count, stations, len(QUANTITIES))]


async def _chart(http: aiohttp.ClientSession) -> Any:
    async with http.get("/history", params={"station": CHARTED, "quantity": QUANTITY, "days": 1}) as response:
        return await response.json()


async def _wait_for_chart(http: aiohttp.ClientSession, sent: list[Reading]) -> None:
    """Wait until the history is current, and check that the chart ends with the station's readings."""
    expected = [one[QUANTITY] for one in sent if one["station"] == CHARTED]
    await asyncio.sleep(SEGMENT_S)
    deadline_s = time.monotonic() + START_S
    while (found := (await _chart(http))["values"][-len(expected) :]) != expected and time.monotonic() < deadline_s:
        await asyncio.sleep(1)
    expect("the chart's values", found, expected)


def _session(server: Server) -> aiohttp.ClientSession:
    return aiohttp.ClientSession(server.http_url, raise_for_status=True)


async def _web_pid(server: Server, port: int) -> int:
    """Return the process that answers on this port. The launcher holds the listening socket too."""
    async with _session(server) as http:
        await _chart(http)
        for pid in descendants(server.roots):
            with contextlib.suppress(psutil.NoSuchProcess):
                if any(one.raddr and one.laddr.port == port for one in psutil.Process(pid).net_connections()):
                    return pid
    raise RuntimeError(f"no process of the broker has a connection on port {port}")


@contextlib.asynccontextmanager
async def default_up(place: Place) -> AsyncIterator[Server]:
    """Run `kittiwake up` with the output that it has without a configuration file."""
    output = yaml.safe_load((place.checkout / "configs/local.yaml").read_bytes())["output"]
    async with kittiwake(place, "up", output=output, web={"port": (port := unused_port())}) as server:
        server.http_url = f"http://{LOOPBACK}:{port}"
        server.web_pid = await _web_pid(server, port)
        yield server


@contextlib.asynccontextmanager
async def _up_with_history(place: Place, earlier: int) -> AsyncIterator[Server]:
    """Run a default `kittiwake up`, whose history has this many earlier readings of each station."""
    past = _station_readings(place, DEVICES * max(round(earlier * place.scale), 1), DEVICES)
    now_s = time.time()
    for n, one in enumerate(past):
        one["time"] = now_s - (len(past) - n) * REPORT_S / DEVICES
    async with default_up(place) as server:
        async with connect(server.url) as client, _session(server) as http:
            await client.publish_many(past)
            await _wait_for_chart(http, past)
        yield server


def up(name: str, earlier: int) -> Setup:
    """Return the setup of a default `kittiwake up`. The history defers work, so each kind of load needs its own."""
    return Setup(name, partial(_up_with_history, earlier=earlier))


@contextlib.asynccontextmanager
async def _open_chart(server: Server) -> AsyncIterator[None]:
    """Make the requests of a page that shows the live map and one station's chart."""

    async def follow_map() -> None:
        async with http.ws_connect("/live") as websocket:
            await websocket.send_json({"ask": 1, "quantity": QUANTITY, "area": None})
            async for _ in websocket:
                pass
        raise ConnectionError("the web server has closed the map's connection")

    async def refresh_chart() -> None:
        while True:
            await _chart(http)
            async with http.get("/track", params={"station": CHARTED, "days": 1}) as response:
                await response.read()
            await asyncio.sleep(REFRESH_S)

    async with _session(server) as http, asyncio.TaskGroup() as page:
        tasks = [page.create_task(follow_map()), page.create_task(refresh_chart())]
        yield
        for task in tasks:
            task.cancel()


async def idle(trial: Trial, seconds: float) -> None:
    """Nothing happens. The results are per second."""
    await asyncio.sleep(seconds)  # a broker takes some seconds to notice that it is idle
    async with trial.measuring(seconds):
        await asyncio.sleep(seconds)


async def steady(trial: Trial, rate: int, seconds: float, *, with_chart: bool = False) -> None:
    """Devices send this many readings a second with QoS 1, each device every ten seconds, to one subscriber."""
    devices = min(rate * REPORT_S, DEVICES)
    lead_in, count = (max(round(rate * seconds * share), 1) for share in (LEAD_IN_SHARE, 1))
    fleet = await Fleet.connect(trial, devices)
    sent = fleet.assigned(messages_of(_station_readings(trial, lead_in + count, devices)))
    if with_chart:
        await trial.enter(_open_chart(trial.server))
    await fleet.send_at(rate, sent[:lead_in])
    async with trial.measuring(count, settles=False):
        await fleet.send_at(rate, sent[lead_in:])
    fleet.check(unmeasured=lead_in)


async def history(trial: Trial, seconds: float, *, with_chart: bool = False) -> None:
    """200 devices send a reading every ten seconds. The measurement ends when a chart shows the last one."""
    rate = DEVICES / REPORT_S
    fleet, http = await Fleet.connect(trial), await trial.enter(_session(trial.server))
    sent = _station_readings(trial, max(round(rate * seconds), 1), DEVICES)
    assigned = fleet.assigned(messages_of(sent))
    if with_chart:
        await trial.enter(_open_chart(trial.server))
    async with trial.measuring(len(sent)):
        await fleet.send_at(rate, assigned)
        await _wait_for_chart(http, sent)
    fleet.check()


async def chart(trial: Trial) -> None:
    """A station's chart of one day is requested again and again."""
    http = await trial.enter(_session(trial.server))
    first = await _chart(http)
    found = await trial.one_at_a_time(lambda _: _chart(http), range(trial.count(20)))
    expect("the charts' values", [one["values"] for one in found], [first["values"]] * len(found))
