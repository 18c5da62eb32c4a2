"""Write the files in `data/`.

    uv run python make_data.py [killed] [postgres]       in a checkout of 2c1f895

Two clusters of two workers do the same work, one with a data directory and one with PostgreSQL, which also has two
PostgreSQL sinks. Then all their processes are killed (SIGKILL). The expected results are those that a copy gives now.
Before they are written, they are compared with what the manual promises for this work.
"""

from __future__ import annotations

import asyncio
import contextlib
import gzip
import json
import re
import sys
import time
from pathlib import Path

import pyarrow

sys.dont_write_bytecode = True

from plant import DATA, ENDPOINT_PORTS, config, depot, plant  # noqa: E402
from fleet import Console  # noqa: E402
from open_parts import BILLING, ERRANDS, JOBS, OVERLOADED, SAMPLES, SESSIONS, STEPS, TRUCKS, VANS, paged, previous  # noqa: E402
from open_parts import publish_cells, publish_jobs, publish_samples, publish_steps, publish_temp  # noqa: E402
from phones import decrypted, messages, register, screen  # noqa: E402
from support import Document, Endpoint, Postgres, equal, scratch, secret_of, take, until, write  # noqa: E402

from actors.clients.admin_client import open_admin  # noqa: E402
from actors.commands.choosing import chosen_config  # noqa: E402

ours, sys.modules["open_parts"] = sys.modules["open_parts"], previous  # the earlier script imports its own neighbour of that name
before = depot.script(depot.HERE / "make_data.py")
sys.modules["open_parts"] = ours
WARM = "exists temp then when temp > setpoint + 4 per truck"
WEAK = 'lower(mode) == "driving" then when any(cells) < 3 until all(cells) > 3.2 per truck'


class Work(before.Work):
    async def has_queues(self, prefix: str, count: int) -> bool:
        """Return whether so many sessions have this prefix and a subscription, and both workers have some."""
        admin = await asyncio.to_thread(open_admin, chosen_config(str(self.broker.file)))
        rows = [one for one in (await admin.clients(prefix))["clients"] if one["subscriptions"]]
        return len(rows) == count and len({one["connection_point"] for one in rows}) == 2

    async def groups(self) -> None:
        """The queues fill at one worker, and then spread. One member stays, with jobs that it has not acknowledged."""
        boss = await self.connected("dispatcher")
        async with boss.subscribe("exists errand", **ERRANDS | before.FOREVER):
            pass
        await boss.publish_many(pyarrow.table({"errand": range(8)}))
        async with boss.subscribe(OVERLOADED, **BILLING | before.FOREVER) as stream:
            await publish_jobs(boss, 0, 1)
            for one in await take(stream, 2 * len(TRUCKS)):
                await (one.reject("no tariff") if (one.attributes["truck"], one.attributes["job"]) == ("T00", 0) else one.ack())
        await publish_jobs(boss, 2, 3)
        await self.broker.command("scale", "workers=2")
        await until("the spread queues", lambda: self.has_queues("boss/$group/billing/", 4))
        await publish_jobs(boss, *range(4, JOBS))
        self.member = await boss.subscribe(OVERLOADED, **BILLING | before.FOREVER)
        await take(self.member, (JOBS - 2) * len(TRUCKS))

    async def expressions(self) -> None:
        async def is_divided() -> bool:
            return any(len(one["spread"]) > 1 for one in await self.listed("condition", "list"))

        boss = await self.connected("before", flatten_lists=True)
        for n, (client_id, (text, _)) in enumerate(SESSIONS.items()):
            user, name = client_id.split("/")
            await self.away(name, f"{text} or exists end", user, n % 2)
        device = await self.broker.device("display", at=1, kept=True)
        await device.subscribe("where/a > b %2B 1 or any(volts) < 3/samples/#")
        await device.close()
        await publish_samples(self.broker, 0)
        await boss.define("weak", WEAK)
        await self.away("rule", WEAK, at=1)
        await self.away("condition", 'condition == "weak"')
        await publish_cells(boss, TRUCKS[:6])
        await until("the division", is_divided)

    async def alarms(self) -> None:
        """`warm` becomes critical while the truck 55 is muted. Then the pager fails, and one more mute begins and ends."""
        broker, endpoint, boss = self.broker, self.endpoint, await self.connected("cooling")
        await boss.define("warm", WARM, severity="warning")
        for name in ("working", "failing"):
            await register(broker.web, endpoint._server.server_port, name)
        endpoint.answer = lambda body: 503 if decrypted("failing", body) else 200
        await publish_temp(boss, 9, 55, "55", "early")
        await until("the warnings", lambda: len(screen(endpoint, "working")) == 3)
        await broker.command("alarm", "acknowledge", "warm", "early", "--note", "only a warning")
        await broker.command("alarm", "mute", "truck=55", "--for", "365d", "--note", "the number")
        await Console(broker)._ask("alarm-mute", condition="weak", until_s=time.time() + 365 * 86400, note="with a login")
        brief = (await broker.command("alarm", "mute", "truck=brief", "--for", "1h")).split()[-1]
        await asyncio.sleep(10)  # until the sinks have the mutes
        await boss.define("warm", WARM, severity="critical", replace=True)
        await until("the new severity", lambda: len(paged(endpoint)) == 2 and len(messages(endpoint, "working")) >= 6)
        await broker.command("alarm", "acknowledge", "warm", 'truck="55"', "--note", "the text")
        endpoint.answer = lambda body: 200 if decrypted("working", body) else 503
        await publish_temp(boss, 9, "late")
        await endpoint.got("/pager", 1, 503)
        for temp in (9, 2):
            await publish_temp(boss, temp, "brief")
        await until("the history", lambda: self.listed("alarm", "history", "brief"))
        await broker.command("alarm", "unmute", brief)
        await until("the last alarm", lambda: len(screen(endpoint, "working")) == 4)
        self.seen["tags"] = sorted(screen(endpoint, "working"))

    async def tables(self, server: Postgres) -> None:
        """Leave rows that are committed but still queued, a backlog, and an unfinished change of `processes`."""
        await until("the sink's spread queues", lambda: self.has_queues("kittiwake/_sink/steady", 2))
        await publish_steps(self.broker, 0, 1)
        await until("the first rows", lambda: int(server.sql("select count(*) from (table steady union all table resized) rows")) == 4 * len(VANS))
        require_standby(server, "absent")
        await publish_steps(self.broker, 2, 3, 4)
        await until("a commit of each queue", lambda: unconfirmed_commits(server) == 3)
        set_processes(self.broker, 2)
        await self.broker.command("sink", "reload", codes=(0, 1))
        await until("both sets of queues", lambda: self.has_queues("kittiwake/_sink/resized", 3))
        await publish_steps(self.broker, *range(5, STEPS))


def set_processes(broker: depot.Depot, count: int) -> None:
    write(broker.file, re.sub(r"(?<=resized: {processes: )\d", str(count), broker.file.read_text(encoding="utf-8")))


def require_standby(server: Postgres, name: str) -> None:
    """While a required standby is missing, PostgreSQL commits transactions, but does not confirm them."""
    server.sql(f"alter system set synchronous_standby_names = '{name}'; select pg_reload_conf(); select pg_sleep(1)")


def unconfirmed_commits(server: Postgres) -> int:
    return int(server.sql("select count(*) from pg_stat_activity where wait_event = 'SyncRep' and backend_type = 'client backend'"))


async def work(name: str, folder: Path, store: Postgres | None = None, tables: Postgres | None = None) -> Document:
    broker = plant(name, folder, *(one.url() for one in (store, tables) if one))
    set_processes(broker, 1)
    write(folder / "web.secret", secret_of("portal"))
    write(users := (folder.parent if store else folder / "data") / "users.yaml", config("users.yaml"))
    if store:
        await broker.command("user", "apply", users, "--force")
        store.sql(f"insert into kittiwake_released.documents values ('ngsi.key', '{before.NGSI_KEY}')")
    else:
        write(folder / "data" / "ngsi.key", before.NGSI_KEY)
    with Endpoint(ENDPOINT_PORTS[name]) as endpoint:
        async with contextlib.AsyncExitStack() as stack, broker.serving("up") as up:
            done = Work(broker, endpoint, stack)
            for part in (done.groups, done.expressions, done.alarms):
                await part()
            if tables:
                await done.tables(tables)
            await asyncio.sleep(3)  # until the acknowledgements and the phones' records are on disk
            before.kill(up)
    before.pack(name, folder, config("plant.yaml"))
    return done.seen


def killed(folder: Path) -> Document:
    return asyncio.run(work("killed", folder))


def postgres(folder: Path) -> Document:
    """The sinks have their own server, so that only their commits wait. The dump has both databases."""
    with Postgres() as store, Postgres() as tables:
        tables.sql("".join(f"create table {name} (arrival bigserial);" for name in ("steady", "resized")))
        seen = asyncio.run(work("postgres", folder, store, tables))
        require_standby(tables, "")
        equal(unconfirmed_commits(tables), 0, "commits that the dump would lack")
        store.sql("update kittiwake_released.documents set content = 'not-a-real-key' where name = 'console.key'")
        # Without the lines that only newer versions of psql know.
        dump = re.sub(r"(?m)^\\(un)?restrict .*\n", "", store.dump() + tables.dump()).encode()
    before.check_clean("the dump", dump, folder)
    (DATA / "postgres.sql.gz").write_bytes(gzip.compress(dump, 9, mtime=0))
    return seen


def validate(found: Document, seen: Document) -> None:
    groups, alarms = found["groups"], found["alarms"]
    matching = {name: some for name, (_, some) in SESSIONS.items()} | {"mqtt": [0, 1]}
    equal(found["filters"], {name: some + [n + len(SAMPLES) for n in some] for name, some in matching.items()}, "queued and new matches")
    equal(found["rules"], dict.fromkeys(("rule", "condition"), ["entered left"] * 3 + ["entered"] * 6 + [""] * 3), "each result once")
    equal((groups["jobs"], groups["redelivered"]), ([f"2-{JOBS}"] * len(TRUCKS), True), "each unacknowledged job once, in order")
    equal(set(groups["partitions"]), {f"boss/$group/billing/{n}" for n in range(4)}, "each key in one partition")
    equal((groups["dead letters"], groups["errands"]), ([["T00", "no tariff"]], [*range(9)]), "a dead letter, and a group without a key")
    active = [(one["per"]["truck"], one["severity"], (one["acknowledged"] or {}).get("note")) for one in alarms["active"]]
    equal(active, [("55", "critical", "the text"), *((one, "critical", None) for one in (55, "early", "late"))], "active alarms")
    equal([one["key"] for one in alarms["history"]], ["brief"], "past alarms")
    equal([(one["condition"], one["device"], one["exact"]) for one in alarms["mutes"]], [("", {"truck": 55}, True), ("weak", {}, False)], "mutes")
    equal(alarms["pager"], ['"55": left', '"early": left', '"late": entered left', "55: entered left"], "the pager")
    equal([bool(one["failing_since_s"]) for one in alarms["phones"]], [False, True], "the phones")
    equal((alarms["working"], alarms["failing"]), (seen["tags"], seen["tags"]), "the ends replace the earlier messages")
    for name, rows in found.get("tables", {}).items():
        equal(rows, [f"boss/{van}|{' '.join(map(str, range(STEPS + 1)))}" for van in VANS], f"{name}: each row once, in order")
    equal(found["damaged files"], [], "sound files")


def main() -> None:
    path = DATA / "expected.json"
    expected = json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}
    parts = {one.__name__: one for one in (killed, postgres)}
    for name in sys.argv[1:] or parts:
        with scratch() as folder:
            seen = parts[name](folder / "site")
        expected[name] = previous.all_of(name)
        validate(expected[name], seen)
        path.write_text(json.dumps(expected, indent=1, sort_keys=True) + "\n", encoding="utf-8")
    print(f"released: data written, {', '.join(sys.argv[1:] or parts)}")


if __name__ == "__main__":
    main()
