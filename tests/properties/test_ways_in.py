"""A stream of readings gives the same alarms, table rows and stored rows by every way in, live and replayed."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from datetime import UTC, datetime

import pytest

from actors.web.output import attributes_in
from cluster.output.reader import open_log
from tests.http.site import api_of
from tests.properties.ways_in import SECTIONS, WAYS, send_by_every_way, stream_of
from tests.unit.actors.sinks.harness import query, running
from tests.waiting import take, until

RULES = {"lasting 8s at time": (8, "time"), "lasting 10ms": (0.01, "accepted"), "": (0, "accepted")}
"""The options of each alarm, with its `lasting` in seconds and the time on which it runs."""
OWN = ("n", "truck", "temp", "time")


def alarms_of(readings, lasting_s, clock):
    """Return (truck, what, time in microseconds) for the results that a plain model expects, in order per truck."""
    found, since, active = [], {}, set()
    for one in (one for one in readings if clock in one):
        truck, at_us = one["truck"], round(one[clock] * 1e6)
        if one["temp"] > 8:
            since.setdefault(truck, at_us)
        if truck in since and truck not in active and (due_us := since[truck] + round(lasting_s * 1e6)) <= at_us:
            active.add(truck)
            found.append((truck, "entered", due_us))
        if one["temp"] <= 8:
            found += [(truck, "left", at_us)] * (truck in active)
            active.discard(truck)
            since.pop(truck, None)
    return sorted(found, key=lambda one: one[0])


def by_way(items, way_of):
    found = defaultdict(list)
    for one in items:
        found[way_of(one)].append(one)
    return found


def own(attributes):
    return {name: attributes[name] for name in OWN if name in attributes}


async def check_alarms(subscription, arrived, lasting_s, clock):
    expected = {way: alarms_of(arrived[way], lasting_s, clock) for way in WAYS}
    assert expected["edge backlog"]
    results = by_way(await take(subscription, sum(map(len, expected.values()))), lambda one: one.per[0])
    for way in WAYS:
        found = [(one.per[1], one.what, round(one.at * 1e6)) for one in results[way]]
        assert sorted(found, key=lambda one: one[0]) == expected[way], way


async def scenario(folder, store_url, seed, readings):
    columns = {"way": "text", "n": "int8", "truck": "text", "temp": "float8"}
    sinks = {"table": {"filter": "exists way", "postgres": {"url": store_url, "table": "r", "columns": columns}}}
    texts = {options: f"exists way then when temp > 8 per way, truck {options}" for options in RULES}
    async with (
        api_of(folder / "city", sinks=sinks, **SECTIONS) as api,
        running(api.broker, "table") as sink,
        api.connect() as reader,
    ):
        start = datetime.now(UTC)
        plain = await reader.subscribe("exists way")
        live = {options: await reader.subscribe(text) for options, text in texts.items()}
        await send_by_every_way(api, folder, seed, readings)
        total = len(WAYS) * len(readings)
        got = [
            one.attributes | {"accepted": one.attributes.get("edge.time", one.time)} for one in await take(plain, total)
        ]
        arrived = by_way(got, lambda one: one["way"])
        for options, (lasting_s, clock) in RULES.items():
            await check_alarms(live[options], arrived, lasting_s, clock)
            async with await reader.subscribe(texts[options], since=start) as replayed:
                await check_alarms(replayed, arrived, lasting_s, clock)
        await until(lambda: sink.progress.delivered == total)
    return arrived


@pytest.mark.parametrize(
    ("seed", "count"), [(0, 30), *(pytest.param(n, 60, marks=pytest.mark.slow) for n in (1, 2, 3))]
)
def test_every_way_in_gives_the_same_alarms_and_rows(tmp_path, store_url, seed, count):
    readings = stream_of(seed, count)
    arrived = asyncio.run(scenario(tmp_path, store_url, seed, readings))
    log = open_log(tmp_path / "city" / "output")
    stored = by_way((row for one in log.segments() for row in attributes_in(log.read(one))), lambda one: one["way"])
    rows = by_way(query(store_url, "SELECT way, n, truck, temp, time FROM r ORDER BY n"), lambda one: one[0])
    for way in WAYS:
        assert list(map(own, arrived[way])) == list(map(own, stored[way])) == readings, way
        assert [(*row[1:4], row[4].timestamp()) for row in rows[way]] == [
            (one["n"], one["truck"], one["temp"], one.get("time", one["accepted"])) for one in arrived[way]
        ], way
