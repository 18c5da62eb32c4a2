"""Open the data that 7fb84452 has left with the checkout at hand, continue the work, and compare all results.

    uv run python open_parts.py [crashed] [postgres]       without one: all

The owners' records name another machine and other paths. So the cluster starts only if it finds its id, with which it
has written the output.
"""

import asyncio
import gzip
import sys
from pathlib import Path

sys.dont_write_bytecode = True

from berth import DATA, GONE, MISSING, PREVIOUS, RETURNING, Harbour, config, depot, set_users  # noqa: E402
from support import WAIT_S, Document, Postgres, until  # noqa: E402

from kittiwake import KittiwakeError  # noqa: E402

previous = depot.script(PREVIOUS / "open_parts.py")


class Reader(previous.Reader):
    """Takes out of a cluster the work that the release has left in it."""

    async def wills(self) -> list[str]:
        async with self.resumed("wills") as stream:
            some = await previous.collect(stream, lambda some: len(some) == len(GONE))
            await asyncio.sleep(2)  # for a will that should have been dropped
            some += await self.up_to_end(stream)
        return sorted(f"{one.publisher} {one.attributes['topic']} {one.content.decode()}" for one in some)

    async def past(self) -> list[int]:
        return [one.attributes["order"] async for one in await self.boss.subscribe("exists order", before="now", **depot.PAST)]

    async def missing(self) -> Document:
        async def logs_in(user: str) -> bool:
            try:
                async with self.broker.connect(user, reconnect=False):
                    return True
            except KittiwakeError:
                return False

        found: Document = {"log in while missing": [await logs_in(user) for user in MISSING]}
        await set_users(self.broker, config("users.yaml").replace("replaced-1", "replaced-2"))
        await until("the users' return", lambda: logs_in("returning"))
        async with self.resumed("orders", "returning") as stream:
            found["returning"] = [one.attributes["order"] for one in await self.up_to_end(stream)]
        async with self.broker.connect("replaced", "orders", durable=True) as client:
            return found | {"replaced has a session": client.resumed}


async def cluster(name: str, folder: Path, store: str = "") -> Document:
    (site := folder / "site").mkdir()
    depot.unpack(name, site)
    trial = Harbour(site, config("cluster.yaml").replace("name: released", "name: trial").replace(": data", ": trial"))
    await trial.command("up", codes=(1,))  # the output is another cluster's
    broker = Harbour(site, config("cluster.yaml"), store)
    returned = asyncio.gather(*(previous.come_back(broker, one) for one in RETURNING))  # while their wills are held
    async with broker.serving("up"), asyncio.timeout(3 * WAIT_S), broker.connect("boss", "after") as boss:
        await returned
        reader = Reader(broker, boss, None)
        found = {part.__name__: await part() for part in (reader.wills, reader.past, reader.missing)}
    return found | {"damaged files": sorted(one.name for one in folder.rglob("*.damaged-*"))}


async def crashed(folder: Path) -> Document:
    return await cluster("crashed", folder)


async def postgres(folder: Path) -> Document:
    with Postgres() as server:
        server.sql(gzip.decompress((DATA / "postgres.sql.gz").read_bytes()).decode())
        return await cluster("postgres", folder, server.url())


previous.PARTS = {one.__name__: one for one in (crashed, postgres)}

if __name__ == "__main__":
    sys.exit(previous.main())
