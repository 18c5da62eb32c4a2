"""A program written against ff57505, with what is new since 7c282db. It has to keep working, unchanged.

    uv run python program.py URL         URL: of a running cluster without users, as `kittiwake up` prints it

Prints a line for each group; exits with 1 if a check fails, and reports what broke.
"""

from __future__ import annotations

import asyncio
import sys
import uuid

sys.dont_write_bytecode = True

import yard  # noqa: E402, F401
from support import WAIT_S, equal, raises, run, take  # noqa: E402

from kittiwake import connect  # noqa: E402


async def interrupted_blocks(url: str) -> None:
    for error in (ZeroDivisionError, asyncio.CancelledError):
        name = uuid.uuid4().hex
        session = {"client_id": name, "durable": True, "connect_timeout_s": WAIT_S}
        with raises(error, "the exception leaves the block"):
            async with connect(url, **session) as client, await client.subscribe(f'run == "{name}"') as stream:
                await client.publish_many({"run": name, "n": n} for n in range(3))
                await take(stream, 1)
                raise error
        async with connect(url, **session) as client:
            equal(len(client.held), 1, f"the subscription stays after {error.__name__}")
            async with await client.take_up(*client.held) as stream:
                equal([one.attributes["n"] for one in await take(stream, 3)], [0, 1, 2], "its queue, with the unfinished notification")
        async with connect(url, **session) as client:
            equal(len(client.held), 0, "an orderly close unsubscribes")


if __name__ == "__main__":
    sys.exit(asyncio.run(run([interrupted_blocks], sys.argv[1])) if len(sys.argv) == 2 else __doc__)
