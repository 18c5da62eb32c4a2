"""A program written against 2c1f895, with what is new since ff57505. It has to keep working, unchanged.

    uv run python program.py URL         URL: of a running cluster without users, as `kittiwake up` prints it

Prints a line for each group; exits with 1 if a check fails, and reports what broke.
"""

from __future__ import annotations

import asyncio
import math
import os
import pickle
import socket
import sys
import uuid
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from unittest import mock

import msgspec
import numpy
import pandas
import polars
import pyarrow
import pydantic

sys.dont_write_bytecode = True

import plant  # noqa: E402, F401
from support import T0, WAIT_S, equal, raises, run, take, until  # noqa: E402

from kittiwake import DecodeError, F, RefusedError, RejectedError, connect, connect_sync  # noqa: E402
from kittiwake.testing import LocalCluster  # noqa: E402

NEW_YEAR = datetime.fromtimestamp(T0, UTC)


@dataclass
class Wind:
    speed: float


@dataclass
class Reading:
    site: str
    time: datetime
    wind: Wind
    cells: list[int]


class Door(msgspec.Struct, rename="camel"):
    site: str
    is_open: bool


class Meter(pydantic.BaseModel):
    site: str
    energy: float = pydantic.Field(alias="kWh")


async def worker_groups(url: str) -> None:
    name = uuid.uuid4().hex
    group = {"group": name, "per": "truck", "durable": True, "partitions": 4, "expires": "1h", "manual_ack": True, "max_deliver": 5}
    handled: list[tuple[int, int]] = []

    async def work(stream) -> None:
        async for one in stream:
            await one.ack()
            handled.append((one.attributes["truck"], one.attributes["job"]))

    async def is_deleted() -> bool:
        try:
            return await client.delete_group(name)
        except RefusedError:  # closing a member does not wait until the cluster has removed it
            return False

    async with connect(url) as client:
        async with client.subscribe("exists job", **group):
            with raises(RefusedError, "a member with another key"):
                await client.subscribe("exists job", **group | {"per": "job"})
            with raises(RefusedError, "deleting a group that has a member"):
                await client.delete_group(name)
        await client.publish_many({"truck": truck, "job": job} for job in range(3) for truck in range(8))
        async with connect(url) as first, connect(url) as second, asyncio.TaskGroup() as tasks:
            for member in (first, second):
                tasks.create_task(work(await member.subscribe("exists job", **group)))
            await client.publish_many({"truck": truck, "job": 3} for truck in range(8))
            await until("the jobs", lambda: len(handled) >= 32)
            first.stop()
            second.stop()
        equal(sorted(handled, key=lambda one: one[0]), [(truck, job) for truck in range(8) for job in range(4)], "each job once, in order")
        await until("the deletion", is_deleted)
        equal(await client.delete_group(name), False, "deleting a missing group")


async def models(url: str) -> None:
    async with connect(url, flatten_lists=True) as client, client.subscribe("exists site") as stream:
        for model, attributes in (
            (Reading("a", NEW_YEAR, Wind(2.5), [3, 4]), {"time": T0, "wind.speed": 2.5, "cells.0": 3, "cells.1": 4}),
            (Door("a", True), {"isOpen": True}),
            (Meter(site="a", kWh=1.5), {"kWh": 1.5}),
        ):
            await client.publish_many([{"site": "does not fit"}, model])
            decoded, one = await anext(stream.decoded(type(model)))
            equal((decoded, one.attributes), (model, {"site": "a", **attributes}), type(model).__name__)
        equal(stream.dropped["undecodable"], 3, "skipped notifications")
        with raises(DecodeError, "another class"):
            one.decode(Door)
        await client.publish({"site": uuid.UUID(int=1), "at": numpy.datetime64(T0 * 10**9, "ns"), "took": timedelta(minutes=1), "price": Decimal("1.5"), "gap": pandas.NA})
        equal((await anext(stream)).attributes, {"site": str(uuid.UUID(int=1)), "at": T0, "took": 60, "price": 1.5, "gap": None}, "converted values")


async def tables(url: str) -> None:
    async with connect(url) as client, client.subscribe("exists station") as stream:
        for table in (pandas.DataFrame, polars.DataFrame, pyarrow.table):
            equal(await client.publish_many(table({"station": ["Retiro", "Sol"], "no2": [45.0, math.nan]})), 2, "published rows")
            await until("both rows", lambda: stream.pending == 2)
            columns = await stream.take_columns(limit=10, names=["no2", "o3"])
            equal((dict(columns), len(columns.notifications)), ({"no2": [45.0, None], "o3": [None, None]}, 2), table.__module__)
        with raises(RejectedError, "an infinity", rows={1: mock.ANY}, published=1):
            await client.publish_many(pandas.DataFrame({"no2": [45.0, math.inf, 47.0]}))


async def expressions(url: str) -> None:
    async with connect(url, flatten_lists=True) as client:
        for text, built, other, matching in (
            ("a > b", F.a > F.b, {"a": 2}, {"a": 2, "b": 1}),
            ("abs(a - b) > 5", abs(F.a - F.b) > 5, {"a": 1, "b": 6}, {"a": 1, "b": 7}),
            ("(a + 1) * 2 / b > 3", (F.a + 1) * 2 / F.b > 3, {"a": 1, "b": 0}, {"a": 1, "b": 1}),
            ('lower(s) == "on"', F.lower(F.s) == "on", {"s": "Off"}, {"s": "On"}),
            ("any(rx.*.rssi) > -90", F.any("rx.*.rssi") > -90, {"rx": [{"rssi": -95}]}, {"rx": [{"rssi": -95}, {"rssi": -84}]}),
            ("all(v) > 3", F.all("v") > 3, {"v": [4, None]}, {"v": [4, 5]}),
        ):
            for given in (text, built, f"exists matching then when {text} per all"):
                async with client.subscribe(given) as stream:
                    await client.publish_many([other | {"matching": False}, matching | {"matching": True}])
                    equal((await anext(stream)).attributes["matching"], True, str(given))


async def severities(url: str) -> None:
    name, rule = f"full-{uuid.uuid4().hex[:8]}", "exists level then when level > brim per tank"
    async with connect(url) as client, client.subscribe(f'condition == "{name}" and condition_severity != "info"') as stream:
        await client.define(name, rule, severity="warning")
        await client.publish({"tank": "a", "level": 2, "brim": 1})
        start = await anext(stream)
        await client.define(name, rule, severity="critical", replace=True)
        end, again = await take(stream, 2)
        equal([(one.what, one.attributes["condition_severity"]) for one in (end, again)], [("left", "warning"), ("entered", "critical")], "a new severity")
        equal([again.attributes[one] for one in ("since", "condition_note")], [start.attributes["since"], "the severity was changed"], "the same alarm")
        await client.undefine(name)


async def lifecycle(url: str) -> None:
    events, session = [], {"client_id": uuid.uuid4().hex, "durable": True}
    async with connect(url, wait=False, on_connection=events.append, **session) as client, client.subscribe("exists turn") as stream:
        await client.publish_many({"turn": n} for n in range(3))
        async for one in stream:
            equal(pickle.loads(pickle.dumps(one)).attributes, {"turn": 0}, "the only notification before the stop")
            client.stop()
        equal(client.stopped, True, "stopped")
    await until("the last event", lambda: len(events) >= 2)
    equal([one.kind for one in events], ["connected", "closed"], "connection events")
    with mock.patch.dict(os.environ, KITTIWAKE_URL=url):
        async with connect(**session) as client, client.subscribe("exists turn") as stream:
            equal([one.attributes["turn"] for one in await take(stream, 2)], [1, 2], "the rest of the queue")


async def blocking(_: str) -> None:
    def program() -> None:
        with LocalCluster() as cluster, connect_sync(cluster.url, timeout_s=WAIT_S) as client:
            cluster.run(cluster.admin.scale(matchers=2))
            with client.subscribe("exists speed", group="winds", partitions=1, durable=True) as stream:
                client.publish(Wind(1.5), timeout_s=WAIT_S)
                equal(stream.decoded(Wind).get(timeout_s=WAIT_S)[0], Wind(1.5), "a model from a group")
                client.publish_many(pyarrow.table({"speed": [2.5]}))
                equal(dict(stream.take_columns(timeout_s=WAIT_S)), {"speed": [2.5]}, "columns")
                client.stop()
                equal(list(stream), [], "a stopped stream")
        with socket.socket() as closed:  # it has a port, but does not listen
            closed.bind(("127.0.0.1", 0))
            client = connect_sync(f"127.0.0.1:{closed.getsockname()[1]}", wait=False, offline_buffer=1)
            client.publish({"n": 0}, ack="none", timeout_s=WAIT_S)
            with raises(TimeoutError, "a full offline buffer"):
                client.publish({"n": 1}, ack="none", timeout_s=0.1)
            client.close(0.1)

    await asyncio.to_thread(program)


if __name__ == "__main__":
    groups = [worker_groups, models, tables, expressions, severities, lifecycle, blocking]
    sys.exit(asyncio.run(run(groups, sys.argv[1])) if len(sys.argv) == 2 else __doc__)
