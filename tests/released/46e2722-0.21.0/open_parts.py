"""Open the data that 46e2722 has left with the checkout at hand, continue the work, and compare all results.

    uv run python open_parts.py [killed] [postgres]       without one: all

`data/expected.json` has the expected results. Exit code 1 if anything differs, with each difference. Without
PostgreSQL's programs, that part is skipped, and the last line reports it.
"""

import asyncio
import contextlib
import gzip
import sys
from pathlib import Path
from typing import Any

sys.dont_write_bytecode = True

from quay import DATA, PREVIOUS, Report, depot, quay  # noqa: E402
from support import WAIT_S, Broken, Document, Postgres, raises, until  # noqa: E402

from kittiwake import RefusedError  # noqa: E402

previous = depot.script(PREVIOUS / "open_parts.py")
GONE, RETURNING, LEFT = ([f"clean-{kind}-{n}" for n in range(2)] for kind in ("gone", "returns", "left"))
"""Clean sessions with a will; the number is their worker. LEFT had disconnected before the crash, and the others had not."""
BILLING = {"group": "billing", "partitions": 2, "per": "lane", "durable": True}
OLD_FILTER, NEW_FILTER = "job < 10", "job > 10"
ERRANDS = {"group": "errands", "partitions": 1, "durable": True}


async def count_of(reader: Any, reason: str) -> int:
    """Return how many notifications a client or a stream reports as dropped for this reason."""
    with contextlib.suppress(Broken):  # the comparison reports it
        return await until(reason, lambda: reader.dropped.get(reason))
    return 0


class Reader(previous.Reader):
    """Takes out of a cluster the work that the release has left in it."""

    async def reports(self) -> Document:
        async with self.resumed("reports") as stream:
            queue = await self.up_to_end(stream)
        past = [one async for one in await self.boss.subscribe("exists truck", before="now", **depot.PAST)]
        return {
            name: {"models": [vars(one.decode(Report)) for one in some], "digest": previous.digest([*map(previous.shown, some)])}
            for name, some in (("queue", queue), ("past", past))
        }

    async def rule(self) -> list[str]:
        async with self.resumed("alarms") as stream:
            await self.boss.publish_many([{"van": "a", "faults": []}, {"van": "b", "faults": []}])
            results = await previous.collect(stream, lambda some: len(some) == 4)
        return [" ".join(one.what for one in results if one.per == van) for van in "ab"]

    async def deletions(self) -> Document:
        async with self.broker.connect("boss", "expired", durable=True) as client:
            found = {"resumed": client.resumed, "expired": await count_of(client, "expired")}
        async with self.boss.subscribe("exists errand", **ERRANDS) as stream:
            return found | {"deleted": await count_of(stream, "deleted")}

    async def group(self) -> list[list[int]]:
        with raises(RefusedError, "the replaced filter"):
            await self.boss.subscribe(OLD_FILTER, **BILLING)
        await self.boss.publish_many({"job": job, "lane": job % 2} for job in (4, 5, 14, 15))
        async with self.boss.subscribe(NEW_FILTER, **BILLING) as stream:
            some = await previous.collect(stream, lambda some: {14, 15} <= {one.attributes["job"] for one in some})
        jobs = dict.fromkeys(one.attributes["job"] for one in some)  # a partition that moves repeats its notifications
        return [[job for job in jobs if job % 2 == lane] for lane in range(2)]

    async def tickets(self) -> list[int]:
        async with self.resumed("desk") as stream:
            return [one.attributes["ticket"] for one in await self.up_to_end(stream)]

    async def wills(self) -> list[str]:
        async with self.resumed("wills") as stream:
            some = await previous.collect(stream, lambda some: len(some) == len(GONE))
            await asyncio.sleep(2)  # for a will that should have been dropped
            some += await self.up_to_end(stream)
        return sorted(f"{one.publisher} {one.attributes['topic']} {one.content.decode()}" for one in some)


async def cluster(name: str, folder: Path, store: str = "") -> Document:
    depot.unpack(name, folder)
    broker = quay(folder, store)
    returned = asyncio.gather(*(previous.come_back(broker, one) for one in RETURNING))  # while their wills are held
    async with broker.serving("up"), asyncio.timeout(3 * WAIT_S), broker.connect("boss", "after", flatten_lists=True) as boss:
        await returned
        reader = Reader(broker, boss, None)
        found = {part.__name__: await part() for part in (reader.reports, reader.rule, reader.deletions, reader.group, reader.tickets, reader.wills)}
    return found | {"damaged files": sorted(one.name for one in folder.rglob("*.damaged-*"))}


async def killed(folder: Path) -> Document:
    return await cluster("killed", folder)


async def postgres(folder: Path) -> Document:
    with Postgres() as server:
        server.sql(gzip.decompress((DATA / "postgres.sql.gz").read_bytes()).decode())
        return await cluster("postgres", folder, server.url())


previous.PARTS = {one.__name__: one for one in (killed, postgres)}

if __name__ == "__main__":
    sys.exit(previous.main())
