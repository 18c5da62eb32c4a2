"""A program written against 7fb84452, with what is new since 8fa761ec. It has to keep working, unchanged.

    uv run python program.py URL         URL: as for the earlier programs, and not used

Prints a line for each group; exits with 1 if a check fails, and reports what broke. `admin` needs a cluster's secret,
so the program starts a cluster of its own.
"""

from __future__ import annotations

import asyncio
import sys

sys.dont_write_bytecode = True

import berth  # noqa: E402, F401
from support import equal, run, until  # noqa: E402

from kittiwake.testing import LocalCluster  # noqa: E402


async def clients(_: str) -> None:
    async def listed(**options: object) -> int:
        return (await cluster.admin.clients(search="truck", **options))["total"]

    async with LocalCluster() as cluster:
        for name in ("truck-1", "truck-2", "truck-3"):
            async with cluster.connect(client_id=name, durable=True) as client, client.subscribe("exists n", keep=True):
                pass
        async with cluster.connect(client_id="truck-live") as client:
            await client.publish_many({"n": n} for n in range(2))
            equal([await listed(), await listed(connected=True), await listed(connected=False)], [4, 1, 3], "the lists")
            equal(await cluster.admin.delete_session("truck-1"), 2, "the unread notifications of a deleted session")
            equal(await cluster.admin.delete_session("truck-0"), None, "an unknown session")
            for preview in (True, False):
                found = await cluster.admin.delete_sessions("truck-", offline=True, preview=preview)
                expected = {"sessions": 2, "unread": 4, "examples": ["truck-2", "truck-3"], "internal": 0}
                equal({key: found[key] for key in expected}, expected, f"a prefix, with preview={preview}")
            equal([await cluster.admin.disconnect(one) for one in ("truck-live", "truck-2")], [True, False], "disconnect")
            await until("the client's return", lambda: client.reconnections)
        async with cluster.connect(client_id="truck-1", durable=True) as client:
            equal([client.resumed, await until("the loss", lambda: client.dropped.get("deleted"))], [False, 2], "a return")


if __name__ == "__main__":
    sys.exit(asyncio.run(run([clients], sys.argv[1])) if len(sys.argv) == 2 else __doc__)
