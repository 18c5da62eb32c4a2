"""A stream of readings gives the same alarms, table rows and stored rows by every way in, live and replayed."""

import argparse
import asyncio
import logging
import sys
import tempfile
import traceback
from collections import defaultdict
from datetime import UTC, datetime
from pathlib import Path

import pytest

from actors.services.web.output import attributes_in
from bench.common.servers import PostgresServer
from cluster.output.reader import open_log
from tests.support.brokers.ways_in import SECTIONS, WAYS, first_accepted, send_by_every_way, stream_of
from tests.support.sinks import query, running
from tests.support.waiting import take, until
from tests.support.web.http_api import api_of

RULES = {"lasting 8s at time": (8, "time"), "lasting 10ms": (0.01, "accepted"), "": (0, "accepted")}
"""The options of each alarm, with its `lasting` in seconds and the time on which it runs."""
PATIENT = {"grace_ms": 60_000}
"""Keeps a timer from overtaking a reading on a busy machine. Later readings fire all timers of the stream."""
OWN = ("n", "truck", "temp", "time")


def alarms_of(readings, lasting_s, clock):
    """Return (truck, what, time in microseconds) for the results that a plain model expects, in order per truck."""
    found, since, active = [], {}, set()
    for one in (one for one in readings if one.get(clock)):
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
    return {name: attributes[name] for name in OWN if attributes.get(name) is not None}


async def check_alarms(subscription, arrived, lasting_s, clock):
    expected = {way: alarms_of(arrived[way], lasting_s, clock) for way in WAYS}
    results = by_way(await take(subscription, sum(map(len, expected.values()))), lambda one: one.per[0])
    for way in WAYS:
        found = [(one.per[1], one.what, round(one.at * 1e6)) for one in results[way]]
        assert sorted(found, key=lambda one: one[0]) == expected[way], way


async def scenario(folder, store_url, seed, readings):
    columns = {"way": "text", "n": "int8", "truck": "text", "temp": "float8"}
    sinks = {"table": {"filter": "exists way", "postgres": {"url": store_url, "table": "r", "columns": columns}}}
    texts = {options: f"exists way then when temp > 8 per way, truck {options}" for options in RULES}
    async with (
        api_of(folder / "city", sinks=sinks, folding=PATIENT, **SECTIONS) as api,
        running(api.broker, "table") as sink,
        api.connect() as reader,
    ):
        start = datetime.now(UTC)
        plain = await reader.subscribe("exists way")
        live = {options: await reader.subscribe(text) for options, text in texts.items()}
        await send_by_every_way(api, folder, seed, readings)
        total = len(WAYS) * len(readings)
        got = [
            one.attributes | {"accepted": first_accepted(one.attributes, one.time)} for one in await take(plain, total)
        ]
        arrived = by_way(got, lambda one: one["way"])
        for way in WAYS:
            assert list(map(own, arrived[way])) == readings, way
        for options, (lasting_s, clock) in RULES.items():
            await check_alarms(live[options], arrived, lasting_s, clock)
            async with await reader.subscribe(texts[options], since=start) as replayed:
                await check_alarms(replayed, arrived, lasting_s, clock)
        await until(lambda: sink.progress.delivered == total)
    return arrived


def check_seed(folder, store_url, seed, count):
    """Check one stream, and return what has arrived by each way."""
    readings = stream_of(seed, count)
    arrived = asyncio.run(scenario(folder, store_url, seed, readings))
    log = open_log(folder / "city" / "output")
    stored = by_way((row for one in log.segments() for row in attributes_in(log.read(one))), lambda one: one["way"])
    rows = by_way(query(store_url, "SELECT way, n, truck, temp, time FROM r ORDER BY n"), lambda one: one[0])
    for way in WAYS:
        assert list(map(own, stored[way])) == readings, way
        assert [(*row[1:4], row[4].timestamp()) for row in rows[way]] == [
            (one["n"], one["truck"], one["temp"], one.get("time") or one["accepted"]) for one in arrived[way]
        ], way
    return arrived


@pytest.mark.full
def test_every_way_in_gives_the_same_alarms_and_rows(tmp_path, store_url):
    arrived = check_seed(tmp_path, store_url, 0, 30)
    for way in ("edge-backlog", "link-backlog"):
        assert all(alarms_of(arrived[way], *one) for one in RULES.values()), "the seed must raise every kind of alarm"


def main() -> int:
    parser = argparse.ArgumentParser(description="Send random streams by every way in, and list the seeds that fail.")
    parser.add_argument("--seeds", type=int, default=20, help="how many")
    parser.add_argument("--first", type=int, default=1, help="the first one")
    arguments, failed = parser.parse_args(), 0
    logging.disable(logging.WARNING)  # the rule with `at` reports each reading without a time
    with PostgresServer(fsync="off") as server:
        for seed in range(arguments.first, arguments.first + arguments.seeds):
            try:
                with tempfile.TemporaryDirectory() as folder:
                    check_seed(Path(folder), server.new_database(), seed, 60)
            except AssertionError, TimeoutError:
                failed += 1
                print(f"seed {seed}: {traceback.format_exc(limit=-2)}", flush=True)
    print(f"{failed} of {arguments.seeds} seeds failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
