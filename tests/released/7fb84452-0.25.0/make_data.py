"""Write the files in `data/`.

    uv run python make_data.py [crashed] [postgres]       in a checkout of 7fb84452

Two clusters of two workers do the same work, one with a data directory and one with PostgreSQL. Then all their
processes are killed (SIGKILL). The expected results are those that a copy gives now. Before they are written, they are
compared with what the manual promises for this work.

Two kinds of values are replaced, without changing a format: the machine and the paths in the owners' records, and the
time since which users are missing, so that their day never ends. Only this script uses the inner modules of the broker.
"""

from __future__ import annotations

import asyncio
import gzip
import json
import re
import sys
from pathlib import Path

sys.dont_write_bytecode = True

from berth import DATA, GONE, MISSING, PREVIOUS, RETURNING, Harbour, config, depot, set_users  # noqa: E402
from open_parts import previous  # noqa: E402
from support import Postgres, equal, scratch, write  # noqa: E402

import msgspec  # noqa: E402

from actors.storage.listed_users import LISTED_FILE  # noqa: E402

sys.modules["open_parts"] = previous  # the earlier script imports its own neighbour of that name
before = depot.script(PREVIOUS / "make_data.py")
ORDERS = list(range(5))
FAR_MS = 4_102_444_800_000  # the year 2100


async def fill(broker: Harbour) -> list[depot.Tracker]:
    """Do the work, and return the devices that stay connected."""
    queues = [("boss", "wills", 'topic matches "wills/#"'), *((user, "orders", "exists order") for user in MISSING)]
    for user, name, text in queues:
        async with broker.connect(user, name, at=1, **before.FOREVER) as client, client.subscribe(f"{text} or exists end", keep=True):
            pass
    async with broker.connect("boss", "before") as boss:
        await boss.publish_many({"order": n} for n in ORDERS)
    await set_users(broker, re.sub(rf"(?m)^  ({'|'.join(MISSING)}):.*\n", "", config("users.yaml")))
    devices = [
        await broker.device(name, at=int(name[-1]), kept=name.startswith("persistent"), will=(f"wills/{name}", "offline"))
        for name in GONE + RETURNING
    ]
    await asyncio.sleep(5)  # until the users' absence and the output are on disk
    return devices


async def work(folder: Path, store: str = "") -> None:
    broker = Harbour(folder, config("cluster.yaml"), store)
    await set_users(broker, config("users.yaml"))
    async with broker.serving("up") as up:
        await broker.command("scale", "workers=2")
        devices = await fill(broker)
        before.kill(up)
    for device in devices:
        device._writer.close()
    broker.file.unlink()
    for path in folder.glob("log/_kittiwake/slot-*/log-*"):  # each has the log's absolute path, for a message
        write(path, path.read_text(encoding="utf-8").replace(f"{folder}/", ""))
    for path in folder.rglob("owner.json"):
        owner = json.loads(path.read_text(encoding="utf-8").replace(str(folder), "/srv/released"))
        write(path, json.dumps(owner | {"host": "elsewhere"}))


def postponed(listed: dict[str, list]) -> dict[str, list]:
    equal({name for name, one in listed.items() if one[2]}, set(MISSING), "the missing users")
    return {name: [id, logins, since_ms and FAR_MS, given_id] for name, (id, logins, since_ms, given_id) in listed.items()}


def crashed(folder: Path) -> None:
    asyncio.run(work(folder))
    path = folder / "data" / LISTED_FILE
    path.write_bytes(msgspec.msgpack.encode(postponed(msgspec.msgpack.decode(path.read_bytes()))))
    before.pack("crashed", folder)


def postgres(folder: Path) -> None:
    with Postgres() as server:
        asyncio.run(work(folder, server.url()))
        documents = "kittiwake_released.documents"
        server.sql(f"update {documents} set content = 'not-a-real-key' where name = 'console.key'")
        users = json.loads(server.sql(f"select convert_from(content, 'utf8') from {documents} where name = 'users'"))
        content = json.dumps(users | {"listed": postponed(users["listed"])}).encode()
        server.sql(f"update {documents} set content = '\\x{content.hex()}' where name = 'users'")
        # Without the lines that only newer versions of psql know, and without the server's build.
        dump = re.sub(r"(?m)^(\\(un)?restrict|-- Dumped) .*\n", "", server.dump()).encode()
    before.check_clean("the dump", dump, folder)
    (DATA / "postgres.sql.gz").write_bytes(gzip.compress(dump, 9, mtime=0))
    before.pack("postgres", folder)


def main() -> None:
    path = DATA / "expected.json"
    parts = {one.__name__: one for one in (crashed, postgres)}
    promised = {
        "wills": sorted(f"device/{one} wills/{one} offline" for one in GONE),
        "past": ORDERS,
        "missing": {"log in while missing": [False, False], "returning": ORDERS, "replaced has a session": False},
        "damaged files": [],
    }
    for name in sys.argv[1:] or parts:
        with scratch() as folder:
            parts[name](folder / "site")
        equal(found := previous.all_of(name), promised, name)
        expected = json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}
        path.write_text(json.dumps(expected | {name: found}, indent=1, sort_keys=True) + "\n", encoding="utf-8")
    print(f"released: data written, {', '.join(sys.argv[1:] or parts)}")


if __name__ == "__main__":
    main()
