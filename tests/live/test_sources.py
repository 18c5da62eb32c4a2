"""Sources, discovery and selection on a Ray cluster whose connection points are added, killed and removed."""

import asyncio
import contextlib

import pytest

from actors.launch import launch
from bench.common.process import free_ports
from cluster import connect
from cluster.config import ClientPort, Config, Layers
from tests.live.recovery_support import pytestmark as pytestmark
from tests.live.recovery_support import strike
from tests.live.support import scale, slots
from tests.support.processes import PATIENT
from tests.support.waiting import WAIT_LIMIT_S, deadline

STATIONS = range(12)
OWED, PROBED = 0, 7
"""The stations that an offline durable session wants, and that a new subscription wakes after each step."""


async def settles(measure, expected):
    with contextlib.suppress(TimeoutError):
        async with deadline():
            while measure() != expected:
                await asyncio.sleep(0.05)
    assert measure() == expected


@pytest.mark.slow
def test_the_right_sources_are_awake_after_scaling_and_kills(tmp_path):
    layers, port = Layers(connection_points=2), ClientPort(port=free_ports(3))
    config = Config(name="sources", data_directory=str(tmp_path), client_port=port, layers=layers, timing=PATIENT)

    async def story():
        async with launch(config) as broker, contextlib.AsyncExitStack() as stack:
            urls, sources = [f"kittiwake://127.0.0.1:{port.port + slot}" for slot in (0, 1)], []
            for station in STATIONS:
                client = await stack.enter_async_context(connect(urls[station % 2], client_id=f"s{station}"))
                sources.append(await client.advertise(station=station, lat=40 + station // 6, lon=-3.7, no2=(0, 400)))
                await sources[-1].describe(battery=10 + station)
            async with connect(urls[1], client_id="archive", durable=True) as archive:
                await (await archive.subscribe(f"station == {OWED}")).awake()
            city = await stack.enter_async_context(connect(urls[1], client_id="city"))
            keywords = {"sources": 2, "per": "cell(lat, lon, 1000)", "prefer": "battery desc"}
            cells, owed = await city.subscribe("exists no2", **keywords), []

            async def follow():
                async for interest in sources[OWED]:
                    owed.append(interest.wanted)

            stack.callback(asyncio.create_task(follow()).cancel)

            def selected():
                """A source that reconnects can lose its place to the next best, until the rotation."""
                return {card.fixed["station"] for card in cells.selected}

            def state():
                """Return the stations that wrongly sleep or are wrongly awake, and the cells of the selected ones."""
                awake = {one for one in STATIONS if sources[one].wanted}
                return awake ^ (selected() | {OWED}), sorted(one // 6 for one in selected())

            async def check(no2):
                await settles(state, (set(), [0, 0, 1, 1]))
                chosen = selected()
                assert len(await city.sources().list()) == len(STATIONS)
                async with await city.subscribe(f"station == {PROBED}") as probe:
                    await probe.awake(WAIT_LIMIT_S)
                    for source in sources:
                        await source.publish(no2=no2)
                    assert (await anext(probe)).attributes["no2"] == no2
                received = [(await anext(cells)).attributes for _ in chosen]
                assert {(one["station"], one["no2"]) for one in received} == {(one, no2) for one in chosen}

            await check(0)
            assert selected() == {4, 5, 10, 11}
            await scale(broker, connection_points=3, matchers=2)
            async with connect(f"kittiwake://127.0.0.1:{port.port + 2}") as newcomer:
                assert len(await newcomer.sources().list()) == len(STATIONS)
            await check(1)
            await strike(broker, "connection_point", 1)
            await strike(broker, "access_point", 0)
            await check(2)
            await scale(broker, connection_points=1)
            await slots(broker, "connection_point")
            await check(3)
            assert all(owed)
            async with connect(urls[0], client_id="archive", durable=True) as archive:
                kept = await archive.subscribe(f"station == {OWED}")
                assert [(await anext(kept)).attributes["no2"] for _ in range(4)] == [0, 1, 2, 3]

    asyncio.run(asyncio.wait_for(story(), 300))
