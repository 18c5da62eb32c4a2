"""Write the files in `data/`.

    uv run python make_data.py [killed] [postgres]       in a checkout of 46e2722

Two clusters of two workers do the same work, one with a data directory and one with PostgreSQL. Then all their
processes are killed (SIGKILL). The expected results are those that a copy gives now. Before they are written, they are
compared with what the manual promises for this work. Only this script uses the inner modules of the broker, to see that
the files have the intended state.
"""

from __future__ import annotations

import asyncio
import contextlib
import gzip
import json
import re
import sys
from pathlib import Path

sys.dont_write_bytecode = True

from quay import DATA, PREVIOUS, REPORTS, config, depot, quay  # noqa: E402
from open_parts import BILLING, ERRANDS, GONE, LEFT, NEW_FILTER, OLD_FILTER, RETURNING, previous  # noqa: E402
from support import Document, Postgres, equal, scratch, take, until, write  # noqa: E402

from actors.storage.session_store import SessionFiles  # noqa: E402
from cluster.connection_point.durable.state import decode_state  # noqa: E402

sys.modules["open_parts"] = previous  # the earlier script imports its own neighbour of that name
before = depot.script(PREVIOUS / "make_data.py")
FOREVER = before.FOREVER


async def fill(broker: depot.Depot) -> list[depot.Tracker]:
    """Do the work, and return the devices that stay connected."""
    for name, at, text in (
        ("reports", 1, "exists truck or exists end"),
        ("alarms", 0, 'exists van then when any(faults) == "hot" per van'),
        ("wills", 1, 'topic matches "wills/#" or exists end'),
    ):
        async with broker.connect("boss", name, at=at, **FOREVER) as client, client.subscribe(text, keep=True):
            pass
    devices = {name: await broker.device(name, at=int(name[-1]), will=(f"wills/{name}", "offline")) for name in GONE + RETURNING + LEFT}

    async with broker.connect("boss", "before", flatten_lists=True) as boss:
        await boss.publish_many(REPORTS)
        await boss.publish_many([{"van": "a", "faults": ["hot"]}, {"van": "b", "faults": ["hot"]}, {"van": "a", "faults": []}])

        async with broker.connect("boss", "expired", at=1, durable=True, expires=1) as client, client.subscribe("exists memo", keep=True):
            await boss.publish_many({"memo": n} for n in range(3))
        async with boss.subscribe("exists errand", **ERRANDS):
            pass
        await boss.publish_many({"errand": n} for n in range(5))
        await boss.delete_group("errands")

        # The group has the default expiry, and waits for a member when the cluster is killed.
        async with boss.subscribe(OLD_FILTER, **BILLING):
            pass
        await boss.publish_many({"job": job, "lane": job % 2} for job in (0, 1))
        async with boss.subscribe(NEW_FILTER, replace=True, **BILLING):
            pass
        await boss.publish_many({"job": job, "lane": job % 2} for job in (2, 3, 12, 13))

        # The session stores the totals of the drops that it has reported.
        async with broker.connect("boss", "desk", manual_ack=True, **FOREVER) as client, client.subscribe("exists ticket or exists end", keep=True) as stream:
            await boss.publish_many({"ticket": n} for n in range(4))
            tickets = await take(stream, 4)
            await tickets[0].ack()
            await tickets[2].reject("no such customer")
            await until("the report of the dead letter", lambda: client.dropped.get("rejected"))

    await asyncio.sleep(2)  # until the wills are on disk
    for name in LEFT:
        await devices.pop(name).close()
    await asyncio.sleep(4)  # until the session has expired, and everything is on disk
    return [*devices.values()]


async def work(name: str, folder: Path, server: Postgres | None = None) -> None:
    broker = quay(folder, server.url() if server else "")
    write(users := (folder.parent if server else folder / "data") / "users.yaml", config("users.yaml"))
    if server:
        await broker.command("user", "apply", users, "--force")
        server.sql(f"insert into kittiwake_released.documents values ('ngsi.key', '{before.NGSI_KEY}')")
    else:
        write(folder / "data" / "ngsi.key", before.NGSI_KEY)
    async with broker.serving("up") as up:
        await broker.command("scale", "workers=2")
        devices = await fill(broker)
        before.kill(up)
    for device in devices:
        device._writer.close()
    for path in folder.glob("data/output/_kittiwake/slot-*/log-*"):  # each has the log's absolute path, for a message
        write(path, path.read_text(encoding="utf-8").replace(f"{folder}/", ""))
    before.pack(name, folder, config("quay.yaml"))


def killed(folder: Path) -> None:
    asyncio.run(work("killed", folder))
    states = []
    for slot in range(2):
        with contextlib.closing(SessionFiles(folder / "data", slot, 1 << 20)) as files:
            states += [decode_state(one.state) for one in files.read().sessions]
    assert any(one.expects_reader for one in states), "no session expects its reader"
    assert any(one.reported for one in states), "no session has the totals of its drops"
    assert any(folder.glob("data/output/_kittiwake/slot-*/log-*")), "no write-ahead files name their log"


def postgres(folder: Path) -> None:
    with Postgres() as server:
        asyncio.run(work("postgres", folder, server))
        server.sql("update kittiwake_released.documents set content = 'not-a-real-key' where name = 'console.key'")
        # Without the lines that only newer versions of psql know, and without the server's build.
        dump = re.sub(r"(?m)^(\\(un)?restrict|-- Dumped) .*\n", "", server.dump()).encode()
    before.check_clean("the dump", dump, folder)
    (DATA / "postgres.sql.gz").write_bytes(gzip.compress(dump, 9, mtime=0))


def validate(found: Document) -> None:
    for part in ("queue", "past"):
        equal(found["reports"][part]["models"], [vars(one) for one in REPORTS], f"{part}: empty lists and dicts")
    equal(found["rule"], ["entered left"] * 2, "an empty list ends an alarm, before and after the restart")
    equal(found["deletions"], {"resumed": False, "expired": 3, "deleted": 5}, "the unread notifications of deleted queues")
    equal(found["group"], [[0, 12, 14], [1, 13, 15]], "what the old filter had queued, and then the new filter's matches")
    equal(found["tickets"], [1, 3], "the unfinished notifications of a kept subscription")
    equal(found["wills"], [f"device/{one} wills/{one} offline" for one in GONE], "the wills of devices that do not return, each once")
    equal(found["damaged files"], [], "sound files")


def main() -> None:
    path = DATA / "expected.json"
    parts = {one.__name__: one for one in (killed, postgres)}
    for name in sys.argv[1:] or parts:
        with scratch() as folder:
            parts[name](folder / "site")
        validate(found := previous.all_of(name))
        expected = json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}
        path.write_text(json.dumps(expected | {name: found}, indent=1, sort_keys=True) + "\n", encoding="utf-8")
    print(f"released: data written, {', '.join(sys.argv[1:] or parts)}")


if __name__ == "__main__":
    main()
