"""Open the data that 2c1f895 has left with the checkout at hand, continue the work, and compare all results.

    uv run python open_parts.py [killed] [postgres]       without one: both

`data/expected.json` has the expected results. Exit code 1 if anything differs, with each difference. Without
PostgreSQL's programs, that part is skipped, and the last line reports it.

The mutes end after a year. From then on they must be gone, and the held alarm must be sent without `alarm unmute`.
"""

import asyncio
import gzip
import json
import sys
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

sys.dont_write_bytecode = True

from plant import DATA, ENDPOINT_PORTS, depot, plant  # noqa: E402
from phones import decrypted, screen  # noqa: E402
from support import T0, WAIT_S, Document, Endpoint, Postgres, equal, lines, raises, take, until  # noqa: E402

from kittiwake import Client, RefusedError  # noqa: E402

previous = depot.script(depot.HERE / "open_parts.py")
TRUCKS, VANS = [f"T{n:02}" for n in range(12)], previous.VANS
JOBS, STEPS = 6, 8
"""How many jobs of each truck, and how many steps of each van, are stored. Both count from 0."""
BILLING = {"group": "billing", "per": "truck", "partitions": 4, "durable": True, "manual_ack": True}
ERRANDS = {"group": "errands", "partitions": 2, "durable": True, "policy": "drop_oldest"}
OVERLOADED = "load > limit"
"""The filter of the group `billing`."""
SAMPLES = [
    {"a": 10, "b": 16, "state": "On", "volts": [3.3, 2.9], "rx": [{"rssi": -101}, {"rssi": -84}], "owners": ["bo", "ana"]},
    {"a": 3, "b": 1, "state": "off", "volts": [3.3, 3.4], "rx": [{"rssi": -95}], "owners": ["bo"]},
    {"a": 1, "b": 0, "state": "ON"},
]
SESSIONS = {
    # Client id -> its filter, and the SAMPLES that it receives.
    "boss/compared": ("a > b", [1, 2]),
    "boss/computed": ("abs(a - b) > 5 or (a + 1) * 2 / b == 8", [0, 1]),
    "boss/lower": ('lower(state) == "on"', [0, 2]),
    "boss/any": ("any(rx.*.rssi) > -90", [0]),
    "boss/all": ("all(volts) > 3.2", [1]),
    "ana/owned": ("exists sample", [0]),
}


@dataclass
class Job:
    truck: str
    job: int
    due: datetime = datetime.fromtimestamp(T0, UTC)
    load: float = 2.5
    limit: int = 2


async def publish_jobs(boss: Client, *jobs: int) -> None:
    await boss.publish_many([Job("light", 0, load=1), *(Job(truck, job) for job in jobs for truck in TRUCKS)])


async def publish_samples(broker: depot.Depot, first: int) -> None:
    device = await broker.device("sampler")
    for n, one in enumerate(SAMPLES, first):
        await device.publish("samples/a", json.dumps(one | {"sample": n}))
    await device.close()


async def publish_cells(boss: Client, weak: list[str]) -> None:
    await boss.publish_many({"truck": one, "mode": "Driving", "cells": [3.3, 2.9 if one in weak else 3.4]} for one in TRUCKS)


async def publish_temp(boss: Client, temp: int, *trucks: str | int) -> None:
    await boss.publish_many({"truck": one, "temp": temp, "setpoint": 4} for one in trucks)


async def publish_steps(broker: depot.Depot, *steps: int) -> None:
    for name in VANS:
        async with broker.connect("boss", name) as van:
            await van.publish_many({"step": step} for step in steps)


def paged(endpoint: Endpoint) -> dict[str, list[str]]:
    """Return what the sink `pager` has sent about each truck. The names are JSON, which distinguishes 55 from "55"."""
    found: dict[str, list[str]] = {}
    for one in endpoint.at("/pager"):
        found.setdefault(json.dumps(one.body["attributes"]["truck"]), []).append(one.body["attributes"]["what"])
    if found.get('"brief"') == ["left"]:  # after a crash, a sink may send an end whose start it has withheld
        del found['"brief"']
    return found


class Reader(previous.Reader):
    """Takes out of a cluster the work that the release has left in it."""

    async def filters(self) -> Document:
        await publish_samples(self.broker, len(SAMPLES))
        found = {}
        for client_id, (_, matching) in SESSIONS.items():
            user, name = client_id.split("/")
            async with self.resumed(name, user) as stream:
                some = await take(stream, 2 * len(matching)) + await self.up_to_end(stream)
            found[client_id] = [one.attributes["sample"] for one in some]
        device = await self.broker.device("display", kept=True)
        found["mqtt"] = [json.loads((await device.receive())["payload"])["sample"] for _ in range(4)]
        await device.close()
        return found

    async def rules(self) -> Document:
        await publish_cells(self.boss, TRUCKS[3:9])
        found = {}
        for name in ("rule", "condition"):
            async with self.resumed(name) as stream:
                results = await take(stream, 12)
            found[name] = [" ".join(one.what for one in results if one.per == truck) for truck in TRUCKS]
        return found

    async def groups(self) -> Document:
        async def dead_letters(count: int) -> Any:
            some = lines(await self.broker.command("dead-letters", "list", "billing"))
            return len(some) == count and some

        with raises(RefusedError, "the group has kept its key"):
            await self.boss.subscribe(OVERLOADED, **BILLING | {"per": "job"})
        await publish_jobs(self.boss, JOBS)
        async with self.boss.subscribe(OVERLOADED, **BILLING) as stream:
            got = await previous.collect(stream, lambda some: sum(one.attributes["job"] == JOBS for one in some) == len(TRUCKS))
            for one in got:  # a dead letter names its partition, which must stay the same for a key
                await (one.reject("probe") if one.attributes["job"] >= JOBS - 1 else one.ack())
            letters = await until("the dead letters", lambda: dead_letters(2 * len(TRUCKS) + 1))
        jobs = [one.decode(Job) for one in got]
        equal(jobs, [Job(one.truck, one.job) for one in jobs if one.truck in TRUCKS], "the values of the jobs")
        await self.boss.publish({"errand": 8})
        async with self.boss.subscribe("exists errand", **ERRANDS) as stream:
            errands = sorted(one.attributes["errand"] for one in await take(stream, 9))
        stored = sorted((one for one in got if one.attributes["job"] < JOBS), key=lambda one: one.sequence)
        return {
            "jobs": [previous.runs(one.job for one in jobs if one.truck == truck) for truck in TRUCKS],
            "digest": previous.digest([previous.shown(one) for one in stored]),
            "redelivered": all(one.redelivered for one in stored),
            "partitions": [" ".join(sorted({one["client_id"] for one in letters if one["attributes"]["truck"] == truck})) for truck in TRUCKS],
            "dead letters": [[one["attributes"]["truck"], one["error"]] for one in letters if one["attributes"]["job"] == 0],
            "errands": errands,
        }

    async def alarms(self) -> Document:
        def table(rows: list[Document], *more: str) -> list[Document]:
            names = ("key", "kind", "severity", "since_s", "acknowledged", *more)
            return sorted(({name: one[name] for name in names} for one in rows), key=lambda one: (one["key"], repr(one.get("per"))))

        endpoint = self.endpoint
        found: Document = {"phones": sorted(await self.listed("sink", "phones"), key=lambda one: one["seen_s"])}
        endpoint.answer = lambda body: 200
        found["active"] = table(await self.listed("alarm", "list", "warm"), "per")
        found["history"] = table(await self.listed("alarm", "history", "warm"), "ended_s")
        names = ("id", "condition", "device", "exact", "until_s", "by", "note")
        found["mutes"] = [{name: one[name] for name in names} for one in await self.listed("alarm", "mutes")]
        await until("the waiting alarms", lambda: len(screen(endpoint, "failing")) == 4 and '"late"' in paged(endpoint))
        for one in found["mutes"]:
            if one["device"]:
                equal(("55" in paged(endpoint), sum(screen(endpoint, "failing").values())), (False, 1), "the muted alarm is held")
                await self.broker.command("alarm", "unmute", one["id"])
        await until("the held alarm", lambda: "55" in paged(endpoint) and not any(screen(endpoint, "failing").values()))
        await publish_temp(self.boss, 2, 55, "55", "early", "late")
        for name in ("working", "failing"):
            await until(f"the ends on the phone {name}", lambda name=name: sum(screen(endpoint, name).values()) == 4)
            found[name] = sorted(screen(endpoint, name))
        await until("the ends at the pager", lambda: sum(some[-1] == "left" for some in paged(endpoint).values()) >= 4)
        return found | {"pager": sorted(f"{truck}: {' '.join(some)}" for truck, some in paged(endpoint).items())}

    async def tables(self, server: Postgres) -> Document:
        await publish_steps(self.broker, STEPS)
        found = {}
        for name in ("steady", "resized"):
            count = f"select count(distinct publisher) from {name} where step = {STEPS}"
            await until(f"the sink {name}", lambda count=count: int(server.sql(count)) == len(VANS))
            found[name] = server.sql(f"select publisher, string_agg(step::text, ' ' order by arrival) from {name} group by 1 order by 1").splitlines()
        return found


async def cluster(name: str, folder: Path, server: Postgres | None = None) -> Document:
    async def is_unmuted() -> bool:
        return not await reader.listed("alarm", "mutes")

    depot.unpack(name, folder)
    url = server.url() if server else ""
    broker = plant(name, folder, url, url)
    with Endpoint(ENDPOINT_PORTS[name], lambda body: 503 if decrypted("failing", body) else 200) as endpoint:
        async with broker.serving("up"), asyncio.timeout(4 * WAIT_S):
            async with broker.connect("boss", "after", flatten_lists=True) as boss:
                reader = Reader(broker, boss, endpoint)
                found = {part.__name__: await part() for part in (reader.filters, reader.rules, reader.alarms, reader.groups)}
                if server:
                    found["tables"] = await reader.tables(server)
            await broker.command("user", "disable", "boss")
            await until("the end of the disabled user's mute", is_unmuted)
    return found | {"damaged files": sorted(one.name for one in folder.rglob("*.damaged-*"))}


async def killed(folder: Path) -> Document:
    return await cluster("killed", folder)


async def postgres(folder: Path) -> Document:
    with Postgres() as server:
        server.sql(gzip.decompress((DATA / "postgres.sql.gz").read_bytes()).decode())
        return await cluster("postgres", folder, server)


previous.PARTS = {one.__name__: one for one in (killed, postgres)}

if __name__ == "__main__":
    sys.exit(previous.main())
