"""Write the files in `data/`. This is the template for the next release: never run it in this folder again.

    uv run python make_data.py [crashed] [postgres]       in a checkout of the release that is recorded

Two clusters of two workers do the same work, one with a data directory and one with PostgreSQL. Each has taken over the
output of a former cluster with a longer retention. The work has two runs: the second start writes the first into the
sessions' tables, and the second is only in their log when all processes are killed (SIGKILL). The expected results are
those that a copy gives now. Before they are written, they are compared with what the manual promises for this work.

Two kinds of values are replaced, without changing a format: the machine and the paths in the owners' records, and the
time until which the retention of each cluster applies, so that its week never ends.
"""

import asyncio
import contextlib
import gzip
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tarfile
from pathlib import Path

sys.dont_write_bytecode = True

from dock import CONDITIONS, DATA, SUBSCRIBERS, Harbour, config, depot, dock, set_users, subscriber, trips  # noqa: E402
from open_parts import previous  # noqa: E402
from support import Postgres, equal, scratch, take, write  # noqa: E402

from kittiwake import Client, KittiwakeError  # noqa: E402
from kittiwake.actors.broker.process.process_table import with_descendants  # noqa: E402

FAR_S = 4_102_444_800  # the year 2100
FOREVER = {"durable": True, "expires": 2**31 - 1}
"""A session whose data are opened years later must not have expired."""


def kill(process: subprocess.Popen[bytes]) -> None:
    """End `kittiwake up` and its descendants. All are stopped first, so that none notices the end of another."""
    family = with_descendants([process.pid])
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in family:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)
    process.wait()


def check_clean(name: str, content: bytes, folder: Path) -> None:
    for local in (folder.parent.name, str(Path.cwd()), sys.prefix, str(Path.home()) + "/", "PRIVATE KEY"):
        assert local.encode() not in content and local.encode().hex().encode() not in content, f"{name} has {local}"


def without_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
    return member.replace(uid=0, gid=0, uname="", gname="")


def pack(name: str, folder: Path) -> None:
    """Write an archive, without what is specific to this machine, and with fakes for the secrets that a start generates."""
    for path in sorted(folder.rglob("*")):
        if path.name == "run.json":
            document = json.loads(path.read_text(encoding="utf-8").replace(f"{path.parents[1]}/", ""))
            write(path, json.dumps(document | {"secret": "0" * len(document["secret"])}))
        elif path.name == "console.key":
            write(path, "not-a-real-key")
        elif path.name.startswith("boot-"):  # so it opens as after a power failure, also before this machine restarts
            path.write_text(re.sub(r"\w", "0", path.read_text(encoding="ascii")), encoding="ascii")
        elif path.name.startswith("written-"):  # the same: the name ends with a checksum of the boot id
            path.rename(path.with_name(re.sub(r"\d+$", "1", path.name)))
        elif path.is_socket():
            path.unlink()
    for path in filter(Path.is_file, folder.rglob("*")):
        check_clean(str(path), path.read_bytes(), folder)
    with tarfile.open(DATA / f"{name}.tar.gz", "w:gz", compresslevel=9) as packed:
        for path in sorted(folder.iterdir()):
            packed.add(path, path.name, filter=without_owner)


async def former_cluster(folder: Path) -> None:
    """Write to the output with a retention of a century, and lose the data directory."""
    broker = Harbour(folder, config("former.yaml"))
    async with broker.serving(), broker.connect() as client:
        await client.publish_many(({"former": n} for n in range(5)), ack="stored")
    shutil.rmtree(folder / "data")


async def publish(broker: Harbour, vans: set[str], orders: range) -> None:
    async with broker.connect("boss", "before") as boss:
        await boss.publish_many(one for one in trips(after_crash=False) if one["van"] in vans)
    shop = await broker.device("shop")
    for n in orders:
        await shop.publish(f"orders/{n}", f'{{"order": {n}}}', 2)
    await shop.close()


def refusing(broker: Harbour) -> Client:
    return broker.connect("boss", "refusing", at=1, manual_ack=True, reconnect=False, **FOREVER)


async def first_run(broker: Harbour) -> None:
    await broker.command("scale", "workers=2")
    write(file := broker.file.with_name("gone.geojson"), config("depots.geojson"))
    await broker.command("condition", "define", "defined", f"exists van then when in_zone(lat, lon, @{file}) lasting 1h ended_for 1h per van at time")  # fmt: skip
    file.unlink()
    for at, (name, text) in enumerate({"results": 'condition in ("configured", "defined")', "unread": "exists order"}.items()):
        async with broker.connect("boss", name, at=at, **FOREVER) as client:
            await client.subscribe(f"{text} or exists end", keep=True)
    for name, (_, topic, qos, _) in SUBSCRIBERS.items():
        device = await subscriber(broker, name)
        equal(await device.subscribe(topic, qos), qos, f"the subscription of {name}")
        await device.close()
    async with refusing(broker) as worker:
        stream = await worker.subscribe("exists order or exists end", keep=True)
        await publish(broker, {"arriving", "passing", "leaving"}, range(6))
        first, second = await take(stream, 2)
        await first.ack()
        await second.refuse("36500d")
    device = await subscriber(broker, "online")
    for n in range(6):
        await device.receive(acknowledge=n < 2)
    await device.close()


async def second_run(broker: Harbour, worker: Client) -> depot.Tracker:
    """Return the device that stays connected."""
    stream, device = await worker.take_up(*worker.held), await subscriber(broker, "online")
    await publish(broker, {"crossing", "parked"}, range(6, 12))
    for n in range(2, 12):
        await device.receive(acknowledge=n < 4)
    orders = {one.attributes["order"]: one for one in await take(stream, 4)}
    await orders[2].refuse("20s")
    await orders[3].refuse("36500d", free_slot=True)
    await orders[5].ack()  # order 4 stays unacknowledged, and the later ones unread
    await asyncio.sleep(5)  # until the acknowledgements and the output are on disk
    return device


async def work(folder: Path, store: str = "") -> None:
    await former_cluster(folder)
    if store:  # then it is another cluster, to which the operator must give the output
        (folder / "log" / "_kittiwake" / "owner.json").unlink()
    broker = dock(folder, store)
    await set_users(broker, config("users.yaml"))
    async with broker.serving("up"):
        await first_run(broker)
    async with broker.serving("up") as up:
        device = await second_run(broker, worker := await refusing(broker))
        kill(up)
    with contextlib.suppress(KittiwakeError):
        await worker.close()
    device._writer.close()
    broker.file.unlink()
    for path in folder.glob("log/_kittiwake/slot-*/log-*"):  # each has the log's absolute path, for a message
        write(path, path.read_text(encoding="utf-8").replace(f"{folder}/", ""))
    for path in (*folder.rglob("owner.json"), *folder.rglob("retention-*")):
        record = json.loads(path.read_text(encoding="utf-8").replace(str(folder), "/srv/released"))
        write(path, json.dumps(record | {"host": "elsewhere"} | ({"until_s": FAR_S} if "until_s" in record else {})))


def crashed(folder: Path) -> None:
    asyncio.run(work(folder))
    pack("crashed", folder)


def postgres(folder: Path) -> None:
    with Postgres() as server:
        asyncio.run(work(folder, server.url()))
        server.sql("update kittiwake_released.documents set content = 'not-a-real-key' where name = 'console.key'")
        # Without the lines that only newer versions of psql know, and without the server's build.
        dump = re.sub(r"(?m)^(\\(un)?restrict|-- Dumped) .*\n", "", server.dump()).encode()
    check_clean("the dump", dump, folder)
    (DATA / "postgres.sql.gz").write_bytes(gzip.compress(dump, 9, mtime=0))
    pack("postgres", folder)


def main() -> None:
    path = DATA / "expected.json"
    parts = {one.__name__: one for one in (crashed, postgres)}
    retained = ["leaving entered South depot (S) at 3600", "parked entered South depot (S) at 3600"]
    results = [
        "arriving entered North depot (N) at 3600",
        "crossing entered North depot (N) at 3600",
        "crossing entered Yard (Y) at 5400",
        retained[0],
        "leaving left South depot (S) at 8600",
        retained[1],
        "parked left South depot (S) at 13600",  # the lost fix has not started `ended_for`
    ]
    promised = {
        "takeover": {"past": list(range(5)), "status warns": True},
        "zones": dict.fromkeys(CONDITIONS, {"retained": retained, "results": results}),
        "durable": {"unread": "0-11", "refusing": "2-2 4-4 6-11", "flagged": [True, True], "still delayed": 2},
        "mqtt": {"online": "4-11", "away": "0-11", "ana": "0-11", "bob": "0-11", "online has DUP": True},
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
