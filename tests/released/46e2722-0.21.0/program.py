"""A program written against 46e2722, with what is new since 3efb900. It has to keep working, unchanged.

    uv run python program.py URL         URL: of a running cluster without users, as `kittiwake up` prints it

Prints a line for each group; exits with 1 if a check fails, and reports what broke.
"""

from __future__ import annotations

import asyncio
import itertools
import sys
import uuid
from typing import Any

import numpy

sys.dont_write_bytecode = True

from quay import REPORTS, Report  # noqa: E402
from support import WAIT_S, equal, raises, run, take, until  # noqa: E402

from kittiwake import ConfigError, RefusedError, connect, connect_sync  # noqa: E402

RUN = uuid.uuid4().hex[:12]


def values(some: list[Any], name: str) -> list[Any]:
    return [one.attributes[name] for one in some]


async def keeping(url: str) -> None:
    session = {"client_id": f"keeps-{RUN}", "durable": True}

    def blocking() -> None:
        with connect_sync(url, timeout_s=WAIT_S, **session) as client:
            with client.take_up(*client.held, keep=True) as stream:
                equal(stream.get(timeout_s=WAIT_S).attributes["turn"], 1, "closing has acknowledged nothing")
            equal(len(client.held), 1, "held after the blocking client's block")

    async with connect(url, connect_timeout_s=WAIT_S) as client:
        with raises(ConfigError, "keep without a durable session"):
            await client.subscribe("exists turn", keep=True)
    async with connect(url, **session) as client:
        async with client.subscribe("exists turn", keep=True) as stream:
            await client.publish_many({"turn": n} for n in range(3))
            await (await anext(stream)).ack()
        equal(len(client.held), 1, "held after the block")
    async with connect(url, **session) as client:
        stream = await client.take_up(*client.held, keep=True)
        equal(values(await take(stream, 1), "turn"), [1], "the queue has outlived the block")
        await stream.close()
    await asyncio.to_thread(blocking)
    async with connect(url, **session) as client:
        async with client.subscribe_many(["exists turn"], keep=True) as stream:
            equal(values(await take(stream, 2), "turn"), [1, 2], "the rest of the queue")
        await client.close_held()
        equal(len(client.held), 0, "close_held deletes a kept subscription")


async def replacing(url: str) -> None:
    group = {"group": f"replaces-{RUN}", "partitions": 1, "durable": True}
    async with connect(url) as client:
        async with client.subscribe("job < 10", **group):
            pass
        await client.publish({"job": 1})
        with raises(RefusedError, "another filter without replace"):
            await client.subscribe("job > 10", **group)
        async with client.subscribe("job > 10", replace=True, **group) as stream:
            await client.publish_many({"job": n} for n in (2, 11))
            first = await anext(stream)
            equal(first.revoked, False, "the member has its partition")
            equal(values([first, await anext(stream)], "job"), [1, 11], "the old queue, and then the new filter")
        with raises(RefusedError, "the replaced filter"):
            await client.subscribe("job < 10", **group)
        await client.delete_group(group["group"])


async def revoking(url: str) -> None:
    group = {"group": f"revokes-{RUN}", "partitions": 1, "manual_ack": True}
    async with connect(url) as first, connect(url) as second, first.subscribe("exists task", handling_time="1s", **group) as stuck:
        await second.publish({"task": 1})
        unfinished = await anext(stuck)
        async with second.subscribe("exists task", **group) as stream:
            await second.publish({"task": 2})  # a member gives up a partition only if more is waiting
            again, _ = await take(stream, 2)
            equal((again.attributes, again.redelivered, unfinished.revoked), ({"task": 1}, True, True), "after handling_time")


async def expiring(url: str) -> None:
    session = {"client_id": f"expires-{RUN}", "durable": True, "expires": 1}
    async with connect(url, **session) as client, client.subscribe("exists memo", keep=True):
        await client.publish_many({"memo": n} for n in range(3))
    for pause_s in itertools.count(3, 3):  # each return starts the expiry again
        await asyncio.sleep(pause_s)
        async with connect(url, **session) as client:
            if not client.resumed:
                equal(await until("the count", lambda: client.dropped.get("expired")), 3, "unread at the expiry")
                return


async def empty_values(url: str) -> None:
    async with connect(url, flatten_lists=True) as client:
        async with client.subscribe("exists truck") as stream:
            await client.publish_many(REPORTS)
            equal([one.decode(Report) for one in await take(stream, len(REPORTS))], REPORTS, "empty lists and dicts")
            await client.publish({"truck": "d", "faults": [], "options": {}, "temp": numpy.float32(20.1)})
            equal((await anext(stream)).attributes, {"truck": "d", "temp": 20.1, "kittiwake.empty": "faults[],options{}"}, "attributes")
        async with client.subscribe('exists step then when any(faults) == "hot" per all') as stream:
            await client.publish_many([{"step": 0, "faults": ["hot"]}, {"step": 1}, {"step": 2, "faults": []}])
            results = [(one.what, one.attributes["step"]) for one in await take(stream, 2)]
            equal(results, [("entered", 0), ("left", 2)], "an empty list ends an alarm, and a missing one does not")


if __name__ == "__main__":
    sys.exit(asyncio.run(run([keeping, replacing, revoking, expiring, empty_values], sys.argv[1])) if len(sys.argv) == 2 else __doc__)
