"""Runs `kittiwake up` for an hour with devices, rules, sinks, scaling and kills.

Every reading is checked at a durable subscriber, a webhook and a PostgreSQL table. The first process of each layer is
never killed, and the coordinator, the sinks and the web server only in the first quarter, so that a leak can show.

    python -m bench.soak --minutes 60
"""

import argparse
import asyncio
import contextlib
import os
import random
import secrets
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import yaml
from aiohttp import web

from actors.broker.clients.admin_client import open_admin
from actors.broker.process.process_table import command_of
from actors.broker.storage.users_file import write_users
from bench.common.environment import environment
from bench.common.machine_lock import run_alone
from bench.common.printing import show
from bench.common.process import free_ports, process_tree
from bench.common.servers import LOOPBACK, PostgresServer, serving
from bench.soak import usage
from bench.soak.fleet import Fleet
from cluster.config import Config, load_config
from cluster.config.sinks import SESSION_PREFIX
from cluster.errors import KittiwakeError
from cluster.messages.documents import ClusterStatus
from cluster.users.secrets import stored_secret

LAYERS = ("connection_point", "access_point", "matcher", "exit_point")
SINGLE = ("coordinator", "actors.services.sinks", "actors.services.web")
"""The processes of which the cluster has one."""
SAMPLES = 240
DRAIN_S = 180.0


def write_site(folder: Path, port: int, database: str, secret: str, retention_s: int) -> Path:
    """Write the users and the configuration, and return the latter's path. The site uses 40 ports from `port`."""
    role = {"publish": "all", "receive": "all", "past": "all"}
    user = {"role": "fleet", "secrets": [str(stored_secret(secret))]}
    write_users(folder / "users.yaml", yaml.safe_dump({"roles": {"fleet": role}, "users": {"fleet": user}}))
    (folder / "secret").touch(0o600)
    (folder / "secret").write_text(secret)
    login, endpoint = {"user": "fleet", "password_file": "secret"}, f"http://{LOOPBACK}:{port + 31}"
    table = {"url": database, "table": "readings", "columns": {"truck": "text", "n": "int"}}
    settings = {
        "name": "soak",
        "data_directory": "data",
        "users": "users.yaml",
        "layers": {f"{layer}s": 2 for layer in LAYERS},
        "client_port": {"port": port},
        "mqtt": {"port": port + 10},
        "metrics": {"port": 0},
        "web": {"port": port + 30, "api": True, **login},
        "output": {"path": "output", "all": True, "retention_age_s": retention_s},
        "conditions": {
            "warm": "exists temp then when temp > 8 lasting 5s per truck",
            "quiet": "exists temp then silent 20s per truck",
        },
        "sinks": {
            "hook": {"filter": "exists n", "webhook": {"url": f"{endpoint}/readings"}, **login},
            "alarms": {"filter": "exists condition", "webhook": {"url": f"{endpoint}/alarms"}, **login},
            "table": {"filter": "exists n", "postgres": table, **login},
        },
    }
    (folder / "soak.yaml").write_text(yaml.safe_dump(settings))
    return folder / "soak.yaml"


def planned_faults(rng: random.Random) -> Iterator[tuple[str, str]]:
    """Yield (action, target) without end. A layer that grows shrinks next, so the cluster's size stays comparable."""
    yield from (("kill", name) for name in SINGLE)
    while True:
        for layer in rng.sample(LAYERS, len(LAYERS)):
            yield from (("kill", layer), ("scale", layer))
        yield "outage", "webhook"


async def recovered(config: Config) -> ClusterStatus:
    """Wait until the cluster has recovered from the previous fault, and return its status."""
    async with asyncio.timeout(DRAIN_S):
        while True:
            with contextlib.suppress(KittiwakeError):
                status = await open_admin(config).status()
                if status["state"] == "serving" and not status["lost"]:
                    return status
            await asyncio.sleep(0.5)


async def inject(action: str, target: str, config: Config, launcher: int, fleet: Fleet) -> None:
    status = await recovered(config)
    admin = open_admin(config)
    if action == "outage":
        fleet.is_endpoint_down = True
        await asyncio.sleep(10)
        fleet.is_endpoint_down = False
    elif action == "scale":
        for size in (3, 2):
            sizes: dict[str, Any] = {f"{target}s": size}
            await admin.scale(**sizes)
    elif target == "coordinator":
        os.kill(status["coordinator"]["pid"], signal.SIGKILL)
    elif target in SINGLE:
        os.kill(next(pid for pid in process_tree(launcher) if f"-m {target}" in command_of(pid)), signal.SIGKILL)
    else:
        rows = [row for row in status["members"] if row["layer"] == target and "pid" in row]
        os.kill(max(rows, key=lambda row: row["slot"])["pid"], signal.SIGKILL)


async def disturb(config: Config, launcher: int, fleet: Fleet, options: argparse.Namespace, done: Counter[str]) -> None:
    for action, target in planned_faults(random.Random(options.seed)):
        await asyncio.sleep(options.fault_s)
        try:
            await inject(action, target, config, launcher, fleet)
            done[action] += 1
        except KittiwakeError as error:
            print(f"{action} {target} failed: {error}")
            done["failed"] += 1


def table_problems(database: str, fleet: Fleet) -> dict[str, int]:
    """Return how many acknowledged readings the table lacks, and how many of the SDK's it has twice."""
    query = "SELECT truck, count(*), count(DISTINCT n) FROM readings GROUP BY truck"
    with psycopg.connect(database) as connection:
        rows = connection.execute(query).fetchall()
    lost = fleet.acknowledged - Counter({truck: distinct for truck, _, distinct in rows})
    twice = sum(count - distinct for truck, count, distinct in rows if truck.startswith("sdk"))
    return {"lost": lost.total(), "duplicates of sdk trucks": twice}


async def soak(options: argparse.Namespace, folder: Path, database: str) -> dict[str, Any]:
    port, secret, seconds = free_ports(40), secrets.token_urlsafe(), 60 * options.minutes
    path = write_site(folder, port, database, secret, retention_s=max(round(seconds / 6), 120))
    fleet = Fleet(port, port + 10, port + 30, secret, random.Random(options.seed))
    endpoint = web.ServerRunner(web.Server(fleet.endpoint))
    await endpoint.setup()
    await web.TCPSite(endpoint, LOOPBACK, port + 31).start()
    (temporary := folder / "t").mkdir()  # Ray's logs count as disk use; its sockets need a short path
    command = [sys.executable, "-m", "actors.cli", "up", "--config", path]
    variables = os.environ | {"TMPDIR": str(temporary), "XDG_STATE_HOME": str(folder)}
    samples, faults, subscribed = [], Counter[str](), asyncio.Event()
    with serving(command, (LOOPBACK, port), stop=signal.SIGTERM, env=variables) as launcher:
        config = load_config(path)
        async with asyncio.TaskGroup() as tasks:
            checking = tasks.create_task(fleet.subscribe(subscribed))
            await subscribed.wait()
            await wait_for_sinks(config)
            driving = tasks.create_task(fleet.drive())
            others = [
                tasks.create_task(one) for one in (fleet.visit(), disturb(config, launcher.pid, fleet, options, faults))
            ]
            began = time.monotonic()
            for number in range(1, SAMPLES + 1):
                await asyncio.sleep(began + number * seconds / SAMPLES - time.monotonic())
                samples.append(await asyncio.to_thread(usage.sample, launcher.pid, [config.directory, temporary]))
                if number % (SAMPLES // 20) == 0:
                    print({name: round(samples[-1][name]) for name in usage.TOTALS}, dict(faults), flush=True)
            for task in others:
                task.cancel()
            fleet.is_stopping, fleet.is_endpoint_down = True, False
            await driving
            for _ in range(round(DRAIN_S)):
                table = table_problems(database, fleet)
                if not (table["lost"] or fleet.acknowledged - (fleet.subscriber.last & fleet.webhook.last)):
                    break
                await asyncio.sleep(1)
            checking.cancel()
    await endpoint.cleanup()
    receivers = {"subscriber": fleet.subscriber, "webhook": fleet.webhook}
    problems = {
        name: {"lost": (fleet.acknowledged - one.last).total(), **one.problems} for name, one in receivers.items()
    } | {"table": table}
    medians = usage.quarters(samples)
    is_wrong = any(one.get("lost") or one.get("skipped") for one in problems.values()) or any(
        problems[name].get("duplicates of sdk trucks") for name in ("subscriber", "table")
    )
    return {
        "minutes": options.minutes,
        "readings": fleet.acknowledged.total(),
        "faults": dict(faults),
        "visits": dict(fleet.visits),
        **problems,
        **medians,
        "still_growing": usage.still_growing(medians),
        "is_correct": not is_wrong and not faults["failed"],
        "environment": environment(),
    }


async def wait_for_sinks(config: Config) -> None:
    """Wait until the three sinks have subscribed."""
    async with asyncio.timeout(30):
        while True:
            with contextlib.suppress(KittiwakeError):
                rows = (await open_admin(config).clients(f"fleet/{SESSION_PREFIX}"))["clients"]
                if sum(bool(row["subscriptions"]) for row in rows) == 3:
                    return
            await asyncio.sleep(0.5)


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="bench.soak", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--minutes", type=float, default=60.0, help="duration")
    parser.add_argument("--fault-s", type=float, default=45.0, help="pause between two faults")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", action="store_true", help="one JSON object on stdout")
    options = parser.parse_args(arguments)
    with (
        tempfile.TemporaryDirectory(prefix="soak") as folder,
        PostgresServer() as postgres,
        contextlib.redirect_stdout(sys.stderr),
    ):
        # After a kill, aiomqtt may register a closed socket with the event loop. uvloop would abort the process.
        results = asyncio.run(soak(options, Path(folder), postgres.new_database()))
    show(results, as_json=options.json)
    return 0 if results["is_correct"] and not results["still_growing"] else 1


if __name__ == "__main__":
    sys.exit(run_alone(main))
