"""Write the files in `data/`.

    uv run python make_data.py [killed] [stopped] [postgres]       in a checkout of ff57505

Three clusters of two workers do the same work. Two are killed (SIGKILL), which leaves their session logs in SQLite and
in PostgreSQL. The third is stopped, and holds its wills. The expected results are those that a copy gives now. Before
they are written, they are compared with what the manual promises for this work.
"""

from __future__ import annotations

import asyncio
import contextlib
import gzip
import json
import re
import sqlite3
import sys
from pathlib import Path

sys.dont_write_bytecode = True

from yard import CONFIG, DATA, PREVIOUS, depot, yard  # noqa: E402
from open_parts import CLEAN, CONNECTED, LAST_STEP, RETURNING, ROAMING, STEPS, previous, roam  # noqa: E402
from support import Document, Postgres, config, equal, scratch, take, write  # noqa: E402

sys.modules["open_parts"] = previous  # the earlier script imports its own neighbour of that name
before = depot.script(PREVIOUS / "make_data.py")
READ_STEPS = 25
"""How many readings the session `steps` acknowledges. All are from the first device."""


async def fill(broker: depot.Depot, more_wills: list[str]) -> list[depot.Tracker]:
    """Do the work, and return the devices that stay connected."""
    for name, at, text in (
        ("steps", 1, "exists step or exists end"),
        ("totals", 0, "exists litres then show sum(litres) as total per tank"),
        ("wills", 1, 'topic matches "wills/#" or exists end'),
    ):
        async with broker.connect("boss", name, at=at, **before.FOREVER) as client:
            await client.subscribe(text)
    await roam(broker, range(STEPS), 10)
    async with broker.connect("boss", "steps", at=1, manual_ack=True, **before.FOREVER) as client:
        for one in await take(await client.take_up(*client.held), READ_STEPS):
            await one.ack()
    async with broker.connect("boss", "before") as boss:
        await boss.publish_many({"tank": "a", "litres": litres} for litres in (1, 2))

    devices = {
        name: await broker.device(name, at=int(name[-1]) % 2, kept=name.startswith("persistent"), will=(f"wills/{name}", "offline"))
        for name in CONNECTED + more_wills
    }
    for name in CONNECTED:
        await devices[name].subscribe("orders/#")
    office = await broker.device("office", at=1, kept=True)
    for n in (1, 2):
        await office.publish(f"orders/{n}", str(n))
    await office.publish("orders/3", "3", 2, number=77, release=False)
    for name in CONNECTED:
        await devices[name].receive()
    await asyncio.sleep(2)  # until the acknowledgements are on disk
    return [office, *devices.values()]


async def work(name: str, folder: Path, server: Postgres | None = None) -> None:
    broker = yard(folder, server.url() if server else "")
    write(users := (folder.parent if server else folder / "data") / "users.yaml", config("users.yaml"))
    if server:
        await broker.command("user", "apply", users, "--force")
        server.sql(f"insert into kittiwake_released.documents values ('ngsi.key', '{before.NGSI_KEY}')")
    else:
        write(folder / "data" / "ngsi.key", before.NGSI_KEY)
    async with broker.serving("up") as up:
        await broker.command("scale", "workers=2")
        devices = await fill(broker, CLEAN + RETURNING if name == "stopped" else [])
        if name != "stopped":
            before.kill(up)
    for device in devices:
        device._writer.close()
    before.pack(name, folder, CONFIG.read_text(encoding="utf-8"))


def killed(folder: Path) -> None:
    asyncio.run(work("killed", folder))
    for slot in range(2):
        with contextlib.closing(sqlite3.connect(folder / "data" / f"sessions-{slot}.db")) as database:
            assert database.execute("SELECT count(*) FROM session_log").fetchone()[0], f"slot {slot} has an empty log"


def stopped(folder: Path) -> None:
    asyncio.run(work("stopped", folder))


def postgres(folder: Path) -> None:
    with Postgres() as server:
        asyncio.run(work("postgres", folder, server))
        equal(server.sql("select count(distinct slot) from kittiwake_released.session_log").strip(), "2", "slots with a log")
        server.sql("update kittiwake_released.documents set content = 'not-a-real-key' where name = 'console.key'")
        # Without the lines that only newer versions of psql know.
        dump = re.sub(r"(?m)^\\(un)?restrict .*\n", "", server.dump()).encode()
    before.check_clean("the dump", dump, folder)
    (DATA / "postgres.sql.gz").write_bytes(gzip.compress(dump, 9, mtime=0))


def validate(found: Document, gone: list[str]) -> None:
    publishers, devices = [f"device/{one}" for one in ROAMING], found["devices"]
    for part, firsts in (("past", (0, 0)), ("queue", (READ_STEPS, 0))):
        expected = [(name, f"{first}-{LAST_STEP}") for name, first in zip(publishers, firsts)]
        equal([(one["publisher"], one["steps"]) for one in found["steps"][part]], expected, f"{part}: each reading once, in order")
    equal([(one["rows"], one["publishers"]) for one in found["slots"]], [(STEPS * 3 // 2, publishers), (STEPS // 2, publishers[:1])], "the clean session has rows in both slots")
    equal((found["rule"], found["damaged files"]), ([1, 3, 7], []), "a rule's state, and sound files")
    for part, names, payload in (("stored wills", gone, "offline"), ("new wills", CONNECTED, "again")):
        equal(devices[part], [f"device/{one} wills/{one} {payload}" for one in names], f"{part}: each once")
    equal(devices["retained wills"], [f"wills/{one}" for one in gone], "retained wills")
    for name in CONNECTED:
        equal(devices[name], {"present": True, "owed": ["2", "3"]}, f"the session of {name}")


def main() -> None:
    path = DATA / "expected.json"
    expected = json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}
    parts = {one.__name__: one for one in (killed, stopped, postgres)}
    for name in sys.argv[1:] or parts:
        with scratch() as folder:
            parts[name](folder / "site")
        expected[name] = previous.all_of(name)
        validate(expected[name], CLEAN + CONNECTED if name == "stopped" else CONNECTED)
        path.write_text(json.dumps(expected, indent=1, sort_keys=True) + "\n", encoding="utf-8")
    print(f"released: data written, {', '.join(sys.argv[1:] or parts)}")


if __name__ == "__main__":
    main()
