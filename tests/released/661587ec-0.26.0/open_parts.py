"""Open the data that 661587ec has left with the checkout at hand, continue the work, and compare all results.

    uv run python open_parts.py [crashed] [postgres]       without one: all

The results do not depend on the date: the rules use the readings' own time, the long delays of `refuse` last a century,
and the former cluster's retention applies until 2100.
"""

import asyncio
import gzip
import json
import sys
from pathlib import Path

sys.dont_write_bytecode = True

from dock import CONDITIONS, DATA, PREVIOUS, SUBSCRIBERS, depot, dock, subscriber, trips  # noqa: E402
from support import T0, WAIT_S, Document, Postgres, until  # noqa: E402

from kittiwake import Notification  # noqa: E402

previous = depot.script(PREVIOUS / "open_parts.py")
RESULTS, REDELIVERED = 14, 8
"""How many results both conditions have in the end, and how many orders the session `refusing` gets."""


def alarms(results: list[Notification], condition: str) -> list[str]:
    """Describe a condition's results by van. Those of one van keep their order."""
    ours = sorted((one for one in results if one.attributes["condition"] == condition), key=lambda one: one.per[0])
    return [f"{one.per[0]} {one.what} {one.per[1]} ({one.attributes['zone.code']}) at {one.at - T0:g}" for one in ours]


class Reader(previous.Reader):
    """Takes out of a cluster what `work` in make_data.py has left in it."""

    async def takeover(self) -> Document:
        """The cluster's own retention of a second would delete the former cluster's rows."""

        async def warns() -> bool:
            return any(one["name"] == "output" for one in (await self.listed("status"))["warnings"])

        found = {"status warns": await until("the warning of what the output keeps", warns)}
        past = await self.boss.subscribe("exists former", before="now", **depot.PAST)
        return found | {"past": [one.attributes["former"] async for one in past]}

    async def zones(self) -> Document:
        async with self.boss.subscribe('condition in ("configured", "defined") or exists end', initial="valid") as stream:
            retained = await previous.collect(stream, lambda some: len(some) == 4)
            retained += await self.up_to_end(stream)
        await self.boss.publish_many(trips(after_crash=True))
        async with self.resumed("results") as stream:
            results = await previous.collect(stream, lambda some: len(some) == RESULTS)
            await asyncio.sleep(2)  # for a result that should not exist
            results += await self.up_to_end(stream)
        return {name: {"retained": alarms(retained, name), "results": alarms(results, name)} for name in CONDITIONS}

    async def durable(self) -> Document:
        async with self.resumed("unread") as stream:
            found = {"unread": previous.runs(one.attributes["order"] for one in await self.up_to_end(stream))}
        async with self.broker.connect("boss", "refusing", durable=True, manual_ack=True) as client:
            stream, orders = await client.take_up(*client.held), []
            await self.boss.publish({"end": "last"})
            has_ended = False
            while not has_ended or len(orders) < REDELIVERED:  # the short delay may still run
                await (one := await anext(stream)).ack()
                has_ended |= one.attributes.get("end") == "last"
                orders += [(one.attributes["order"], one.redelivered)] if "order" in one.attributes else []
        (session,) = (await self.listed("clients", "list", "boss/refusing"))["clients"]
        found |= {"refusing": previous.runs(sorted(n for n, _ in orders)), "still delayed": session["waiting"]}
        return found | {"flagged": [dict(orders).get(n) for n in (2, 4)]}

    async def mqtt(self) -> Document:
        await (shop := await self.broker.device("shop")).publish("orders/end", "{}")
        await shop.close()
        messages = {}
        for name in SUBSCRIBERS:
            device = await subscriber(self.broker, name)
            messages[name] = await device.until("orders/end")
            await device.close()
        found = {name: previous.runs(json.loads(one["payload"])["order"] for one in some) for name, some in messages.items()}
        return found | {"online has DUP": all(one["dup"] for one in messages["online"])}


async def cluster(name: str, folder: Path, store: str = "") -> Document:
    (site := folder / "site").mkdir()
    depot.unpack(name, site)
    broker = dock(site, store)
    async with broker.serving("up"), asyncio.timeout(3 * WAIT_S), broker.connect("boss", "after") as boss:
        reader = Reader(broker, boss, None)
        found = {part.__name__: await part() for part in (reader.takeover, reader.zones, reader.durable, reader.mqtt)}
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
