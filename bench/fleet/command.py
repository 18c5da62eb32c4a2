"""Measure what each persistent MQTT device costs as a fleet grows, beside Mosquitto and another checkout.

    uv run python -m bench.fleet --baseline ../older-checkout                  # 10,000 and 100,000 devices
    uv run python -m bench.fleet --edge --devices 1800 18000 --seconds 10      # the single-process broker

Every device has a real socket, a persistent session without a keep-alive, and one QoS 1 subscription to its own topic.
A process can hold only as many sockets as its open-file limit allows. So a cluster gets as many connection points as
the largest fleet needs, for all sizes, with one load process each. Mosquitto and the edge are one process, and their
fleet is cut to what fits: see the column `devices`. CPU time and memory are those of all the broker's processes.
This checkout is measured first, and Mosquitto only with the largest fleet. After each phase, the row so far is printed
on stderr.

    connect_us      CPU time to connect one device and subscribe it
    message_us      CPU time per QoS 1 message that a device publishes and receives, at `--rate` for the whole fleet
    idle_us         CPU time per device and second without traffic, above that of the broker without devices
    device_kb       growth of the resident memory per device, once all have subscribed
    used_kb         the same after each device has published and received a message
    reconnect_s     all devices drop their connections at once: the time until the last is logged in again
    reconnect_us    CPU time per device for that, with its message
    attempts        their mean number of attempts
    missing         messages that did not arrive, including one that is sent to each device while it reconnects
    recoveries      how often the cluster has declared a slice dead, with the default `timing.role_lost_ms`;
                    the baseline has a longer one, because a restarted slice would distort its memory
    gc_ms           CPU time of the longest garbage collection

With `--passwords`, each device is a user with a chosen password, and only logs in:

    first_s         the time until all are logged in at a broker that has just started
    elsewhere_s     the same when they return through the next connection point's port
    ..._logins      how many were logged in within `--timeout`; the others count as `missing`

The exit status is 1 if this checkout's broker failed, lost a message or declared a slice dead.
"""

import argparse
import asyncio
import contextlib
import json
import math
import os
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any
from unittest.mock import patch

from actors.broker.listener.open_files import RESERVED, allow_open_files
from actors.broker.startup.addresses import member_addresses
from bench.common.brokers import THIS_CHECKOUT, RunningBroker, command_of, is_checkout, other_broker, own_broker
from bench.common.environment import environment
from bench.common.printing import show
from bench.common.process import process_tree, rss_mb
from bench.common.workers import Workers
from bench.devices.measuring import cpu_time
from bench.fleet.load import PASSWORD, devices
from cluster.users.secrets import stored_password

Row = dict[str, Any]

OWN = "kittiwake"
PROBE = Path(__file__).with_name("probe")
SPARE_SOCKETS = 600
"""Connections kept free in each process, for the senders and for old connections that the broker has yet to close."""
GROWTH_GOAL, MEMORY_GOAL, PAUSE_GOAL, RECONNECT_GOAL = 1.3, 0.5, 0.2, 0.5


async def measure(broker: RunningBroker, ports: list[int], row: Row, options: argparse.Namespace) -> AsyncIterator[str]:
    """Run all phases with `row["devices"]` devices. Yield the name of each once its results are in the row."""
    workers, count = Workers(), row["devices"] // len(ports)
    row["devices"] = total = count * len(ports)

    async def phase(*order: Any) -> list[Any]:
        for name in workers.pids:
            workers.send(name, order)
        until_s = min(time.monotonic() + 4 * options.timeout + options.seconds, options.deadline_s)
        return [await workers.receive(name, max(until_s - time.monotonic(), 0)) for name in workers.pids]

    async def cpu_us[T](work: Awaitable[T]) -> tuple[float, T]:
        async with cpu_time(lambda: process_tree(broker.root_pid)) as used_s:
            result = await work
        return 1e6 * sum(used_s.values()), result

    async def idle_us() -> float:
        await asyncio.sleep(options.seconds / 4)  # for the work that the last phase has left
        used_us, _ = await cpu_us(asyncio.sleep(options.seconds))
        return used_us / float(options.seconds)

    def memory_kb() -> float:
        return 1e3 * sum(map(rss_mb, process_tree(broker.root_pid)))

    try:
        for at, port in enumerate(ports):
            workers.start(f"load process {at}", devices, f"d{at}", count, port, ports[at - 1], options.timeout)
        if options.passwords:
            for step in ("first", "elsewhere"):
                seconds, counts = zip(*await phase("log_in", step == "elsewhere"), strict=True)
                row[f"{step}_s"], row[f"{step}_logins"] = round(max(seconds), 1), sum(counts)
                yield step
            row["missing"] = total - min(row["first_logins"], row["elsewhere_logins"])
            return
        row["missing"] = sum(await phase("warm_up"))
        empty_us, empty_kb = 0 if options.reconnect_only else await idle_us(), memory_kb()
        row["connect_us"] = round((await cpu_us(phase("join")))[0] / total)
        yield "connected"
        if not options.reconnect_only:
            row["idle_us"] = round((await idle_us() - empty_us) / total, 2)
            row["device_kb"] = round((memory_kb() - empty_kb) / total, 1)
            yield "idle"
            row["missing"] += sum(await phase("use"))  # a connection's first message costs more
            row["used_kb"] = round((memory_kb() - empty_kb) / total, 1)
            yield "used"
            await asyncio.sleep(options.seconds / 4)
            rate = options.rate / len(ports)
            each = max(round(rate * options.seconds), 1)
            used_us, missing = await cpu_us(phase("publish", rate, each))
            row["message_us"] = round(used_us / each / len(ports))
            row["missing"] += sum(missing)
            yield "published"
        used_us, results = await cpu_us(phase("reconnect"))
        lost, back_s, attempts = zip(*results, strict=True)
        row["reconnect_us"] = round(used_us / total)
        row["missing"] += sum(lost)
        row["reconnect_s"], row["attempts"] = round(max(back_s), 1), round(sum(attempts) / total, 2)
        yield "reconnected"
    finally:
        for name in workers.pids:
            with contextlib.suppress(OSError):  # the process has failed
                workers.send(name, None)
        await asyncio.to_thread(workers.close)


def write_users(path: Path, count: int, processes: int) -> str:
    """Write a user for each device. One hash serves all, but with different expiries, so no two can share a check."""
    secret = stored_password(PASSWORD, bytes(16))
    names = [f"d{at}-{number}" for at in range(processes) for number in range(count // processes)]
    users = {
        name: {"role": "device", "secrets": [str(secret._replace(until_ms=(1 << 42) + 1000 * number))]}
        for number, name in enumerate(names)
    }
    path.touch(mode=0o600)
    path.write_text(json.dumps({"roles": {"device": {"publish": "all"}}, "users": users}))
    return str(path)


def start(
    name: str, count: int, directory: str, options: argparse.Namespace
) -> AbstractAsyncContextManager[RunningBroker]:
    if name == "mosquitto":
        return other_broker(name, directory)
    sections: dict[str, Any] = {}
    if options.passwords:
        sections["users"] = write_users(Path(directory, "users.yaml"), count, options.connection_points)
    checkout = THIS_CHECKOUT if name == OWN else options.baseline
    if not options.edge:
        if name == OWN and options.connection_points > 1:  # each load process needs a connection point to itself
            sections["client_port"] = {"port": 0, "shared": False}
        sections["layers"] = {"connection_points": options.connection_points}
        if name == OWN:
            sections["timing"] = {}
        sections["processes"] = {"placement": "separate"}
    return own_broker("edge" if options.edge else "up", directory, None, checkout, **sections)


async def row_of(name: str, count: int, directory: str, options: argparse.Namespace) -> Row:
    """Measure one broker with one fleet. A failure is reported in the row, after the results so far."""
    row: Row = {"broker": name, "devices": count}
    pauses = Path(directory, "pauses")
    pauses.mkdir()
    probed = {
        "BENCH_PAUSES": str(pauses),
        "PYTHONPATH": os.pathsep.join(filter(None, [str(PROBE), os.getenv("PYTHONPATH")])),
    }
    began_s = time.monotonic()
    ready_s = math.inf

    def report(step: str) -> None:
        if name != "mosquitto":
            lines = [line.split() for file in pauses.iterdir() for line in file.read_text().splitlines()]
            row["gc_ms"] = round(1e3 * max((float(took) for at, took in lines if float(at) > ready_s), default=0), 1)
        print(f"{time.monotonic() - began_s:4.0f} s, {step}: {row}", flush=True)

    async with contextlib.AsyncExitStack() as stack:
        status = None
        try:
            with patch.dict(os.environ, probed):
                broker = await stack.enter_async_context(start(name, count, directory, options))
            status = None if options.edge else broker.status
            ports = [broker.port]
            if status is not None:
                ports = [int(one.rpartition(":")[2]) for one in member_addresses(await status(), "mqtt_address")]
            ready_s = time.monotonic()
            async for step in measure(broker, ports, row, options):
                report(step)
        except (RuntimeError, OSError) as error:
            row["failure"] = repr(error)
            for log in Path(directory).glob("stderr"):  # the directory is about to be deleted
                print(log.read_text()[-8000:])
        if status is not None and name == OWN:
            try:  # also after a failure, which a dead slice would explain
                row["recoveries"] = len((await status())["recoveries"])
            except (RuntimeError, KeyError) as error:
                row.setdefault("failure", f"no status: {error}")
        report("finished")
    return row


def goals(rows: list[Row]) -> dict[str, dict[str, float]]:
    """Compare the largest fleet with the smallest, and each fleet with the baseline's."""
    own = [row for row in rows if row["broker"] == OWN]
    found = {}

    def compare(title: str, key: str, row: Row, other: Row, goal: float) -> None:
        if key in row and other.get(key, 0) > 0:
            found[title] = {"times": round(row[key] / other[key], 2), "goal_at_most": goal}

    for key in ("connect_us", "message_us", "idle_us") if len(own) > 1 else ():
        compare(f"{key}, largest to smallest", key, own[-1], own[0], GROWTH_GOAL)
    for row, other in zip(own, (row for row in rows if row["broker"] == "baseline"), strict=False):
        for key, goal in (("device_kb", MEMORY_GOAL), ("used_kb", MEMORY_GOAL), ("gc_ms", PAUSE_GOAL)):
            compare(f"{key}, to the baseline with {row['devices']}", key, row, other, goal)
        compare(f"reconnect_s, to the baseline with {row['devices']}", "reconnect_s", row, other, RECONNECT_GOAL)
    return found


async def all_rows(options: argparse.Namespace, sockets: int) -> list[Row]:
    rows = []
    for name in (OWN, *options.beside, *(["baseline"] if options.baseline else [])):
        if options.only not in (None, name):
            continue
        if name == "mosquitto" and command_of(name) is None:
            print("bench.fleet: mosquitto is not installed; skipping it")
            continue
        most = sockets * (1 if options.edge or name == "mosquitto" else options.connection_points)
        counts = sorted({min(count, most) for count in options.devices})
        for count in counts[-1:] if name == "mosquitto" else counts:
            if time.monotonic() > options.deadline_s:
                rows.append({"broker": name, "devices": count, "failure": "no time was left (--minutes)"})
                continue
            with tempfile.TemporaryDirectory(prefix="kittiwake-fleet-") as directory:
                rows.append(await row_of(name, count, directory, options))
    return rows


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="bench.fleet", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--devices", type=int, nargs="+", default=[10_000, 100_000], help="sizes of the fleet")
    parser.add_argument("--connection-points", type=int, help="default: as many as the largest fleet needs")
    parser.add_argument("--rate", type=int, default=1000, help="messages per second of the whole fleet")
    parser.add_argument("--seconds", type=float, default=20.0, help="duration of the idle and the message phase")
    parser.add_argument("--timeout", type=float, default=600.0, help="seconds to wait for logins and messages")
    parser.add_argument("--minutes", type=float, default=math.inf, help="after this time, remaining phases fail")
    parser.add_argument("--edge", action="store_true", help="measure `kittiwake edge` instead of a cluster")
    parser.add_argument("--beside", nargs="*", choices=["mosquitto"], default=["mosquitto"], help="other brokers")
    parser.add_argument("--baseline", type=Path, metavar="CHECKOUT", help="also measure another checkout's broker")
    parser.add_argument("--only", choices=[OWN, "baseline"], help="skip the other brokers")
    parser.add_argument("--reconnect-only", action="store_true", help="skip the idle and the message phases")
    parser.add_argument("--passwords", action="store_true", help="measure only logins with chosen passwords")
    parser.add_argument("--json", action="store_true", help="one JSON object on stdout")
    options = parser.parse_args(arguments)
    if options.passwords:
        options.beside = []
    limit = allow_open_files()
    sockets = limit - min(RESERVED + SPARE_SOCKETS, limit // 2)
    options.deadline_s = time.monotonic() + 60 * options.minutes
    if options.connection_points is None:
        options.connection_points = 1 if options.edge else -(-max(options.devices) // sockets)
    if min(options.rate, options.seconds, options.timeout, options.minutes, options.connection_points) <= 0:
        raise SystemExit("bench.fleet: every number must be positive")
    if min(options.devices) < options.connection_points:
        raise SystemExit("bench.fleet: every connection point needs a device")
    if options.baseline and not is_checkout(options.baseline):
        raise SystemExit(f"bench.fleet: {options.baseline} is not a checkout of Kittiwake")
    with contextlib.redirect_stdout(sys.stderr):
        rows = asyncio.run(all_rows(options, sockets))
    results = {"connection_points": options.connection_points, "open_files": limit, "rate": options.rate}
    named = {f"{row['broker']} with {row['devices']}": row for row in rows}
    show(results | named | goals(rows) | {"environment": environment()}, as_json=options.json)
    return int(
        any(row.get(key) for row in rows if row["broker"] == OWN for key in ("failure", "missing", "recoveries"))
    )
