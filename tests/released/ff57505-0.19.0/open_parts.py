"""Open the data that ff57505 has left with the checkout at hand, continue the work, and compare all results.

    uv run python open_parts.py [killed] [stopped] [postgres]       without one: all

`data/expected.json` has the expected results. Exit code 1 if anything differs, with each difference. Without
PostgreSQL's programs, that part is skipped, and the last line reports it.
"""

import asyncio
import gzip
import sys
from collections.abc import Iterable
from pathlib import Path

sys.dont_write_bytecode = True

from yard import DATA, PREVIOUS, depot, yard  # noqa: E402
from support import WAIT_S, Document, Postgres, take  # noqa: E402

previous = depot.script(PREVIOUS / "open_parts.py")
STEPS, LAST_STEP = previous.STEPS, previous.LAST_STEP
ROAMING = ["clean-roams", "persistent-roams"]
"""The devices that publish the readings with `step`, at each worker's port in turn. A persistent session stays at its worker."""
CONNECTED = [f"persistent-gone-{n}" for n in range(4)]
"""Devices with a will and a queue, which were connected at the end. The number, modulo 2, is their worker."""
CLEAN = ["clean-gone-0", "clean-gone-1"]
RETURNING = [f"{kind}-returns-{n}" for kind in ("clean", "persistent") for n in range(2)]
"""CLEAN and RETURNING have a will too, and are only in the stopped cluster, because only a stop holds wills."""


async def roam(broker: depot.Depot, steps: range, per_connection: int) -> None:
    for name in ROAMING:
        for turn, first in enumerate(range(0, len(steps), per_connection)):
            device = await broker.device(name, at=turn % 2, kept=name.startswith("persistent"))
            for step in steps[first : first + per_connection]:
                await device.publish(f"meters/{name}", f'{{"step": {step}}}')
            await device.close()


class Reader(previous.Reader):
    """Takes out of a cluster the work that the release has left in it."""

    async def steps(self) -> Document:
        await roam(self.broker, range(STEPS, LAST_STEP + 1), 2)
        async with self.resumed("steps") as stream:
            queue = await self.up_to_end(stream)
        past = [one async for one in await self.boss.subscribe("exists step", before="now", **depot.PAST)]
        return {name: previous.by_publisher(map(previous.shown, some)) for name, some in (("queue", queue), ("past", past))}

    async def rule(self) -> list[float]:
        async with self.resumed("totals") as stream:
            await self.boss.publish({"tank": "a", "litres": 4})
            return [one.attributes["total"] for one in await take(stream, 3)]

    async def devices(self, wills: int) -> Document:
        """Await the stored wills. Then their devices return, two of them at the other worker, and fail again."""

        async def published(count: int) -> list[str]:
            some = await previous.collect(stream, lambda some: len(some) == count)
            await asyncio.sleep(1)  # for a will that should have been dropped
            return sorted(f"{one.publisher} {one.attributes['topic']} {one.content.decode()}" for one in some + await self.up_to_end(stream))

        async with self.resumed("wills") as stream:
            found: Document = {"stored wills": await published(wills)}
            office = await self.broker.device("office", kept=True)
            await office.publish("orders/3", "3", 2, number=77, again=True)  # this must not repeat the order
            await office.subscribe("wills/#")
            await office.subscribe("orders/end")
            await office.publish("orders/end", "")
            found["retained wills"] = sorted(one["topic"] for one in await office.until("orders/end"))
            await office.close()
            for n, name in enumerate(CONNECTED):
                device = await self.broker.device(name, at=n // 2, kept=True, will=(f"wills/{name}", "again"))
                found[name] = {"present": device.present, "owed": [one["payload"] for one in await device.until("orders/end")]}
                device._writer.close()  # without DISCONNECT
            return found | {"new wills": await published(len(CONNECTED))}


async def cluster(name: str, folder: Path, gone: list[str], returning: Iterable[str] = (), store: str = "") -> Document:
    depot.unpack(name, folder)
    broker = yard(folder, store)
    returned = asyncio.gather(*(previous.come_back(broker, one) for one in returning))  # while their wills are held
    async with broker.serving("up"), asyncio.timeout(3 * WAIT_S), broker.connect("boss", "after") as boss:
        await returned
        reader = Reader(broker, boss, None)
        found = {"steps": await reader.steps(), "rule": await reader.rule(), "devices": await reader.devices(len(gone))}
    return found | {"damaged files": sorted(one.name for one in folder.rglob("*.damaged-*")), "slots": previous.stored_rows(folder / "data")}


async def killed(folder: Path) -> Document:
    return await cluster("killed", folder, CONNECTED)


async def stopped(folder: Path) -> Document:
    return await cluster("stopped", folder, CLEAN + CONNECTED, RETURNING)


async def postgres(folder: Path) -> Document:
    with Postgres() as server:
        server.sql(gzip.decompress((DATA / "postgres.sql.gz").read_bytes()).decode())
        return await cluster("postgres", folder, CONNECTED, store=server.url())


previous.PARTS = {one.__name__: one for one in (killed, stopped, postgres)}

if __name__ == "__main__":
    sys.exit(previous.main())
