"""Measure the CPU time that it takes to move a device to another worker.

    uv run python -m bench.moves --checkout ../baseline

A round starts `kittiwake up` with one worker, a condition and a matched output. The devices of `bench.sweep` log in
with persistent MQTT sessions. Workers are then added, and `kittiwake rebalance` spreads the devices over them.

    tls      each device has its own IP address, and reconnects as soon as it is disconnected
    tls_nat  the same, but all devices have one address, so that the broker cannot distinguish their connections
    tcp      the devices stay connected, and their sockets move

    move_us      the CPU time of all workers and the coordinator, less their idle cost, per device that left the worker
    reconnects   per such device
    moves_per_s  the reconnects, divided by the time from the first disconnect to the last CONNACK
    away_ms      the median time from a disconnect to the CONNACK

With --busy, each device publishes again as soon as it is acknowledged. The CPU time of the moves is then unknown.
A round fails unless the devices have spread and kept their sessions, and every reading has arrived once and in order.
"""

import argparse
import asyncio
import contextlib
import json
import ssl
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from ipaddress import IPv4Address
from pathlib import Path
from statistics import median
from typing import Any

import msgspec

from actors.broker.listener.open_files import allow_open_files
from actors.broker.storage.users_file import write_users
from bench.common.brokers import THIS_CHECKOUT, own_broker, run_command, sessions_of
from bench.common.certificates import certificates, device_context
from bench.common.environment import environment
from bench.common.machine_lock import run_alone
from bench.common.printing import show
from bench.common.process import is_actor, process_tree, processor_s, run
from bench.sweep.clients import SweepError
from bench.sweep.devices import CONDITIONS, Devices
from bench.sweep.logins import users_document

CASES = "tls", "tls_nat", "tcp"
SUBSCRIBERS = 4
HOST, LOOPBACK = "127.0.0.1", IPv4Address("127.0.0.1")
TIMEOUT_S = 180.0
NEVER_S = 86_400
WAKEFUL_S = 2.0
"""A process ticks at its full rate for less than this time after its last work."""


class Fleet:
    """The connections of the devices and subscribers."""

    def __init__(self, devices: int, port: int, tls: ssl.SSLContext | None, *, has_one_address: bool) -> None:
        self.devices = Devices(devices, SUBSCRIBERS, is_persistent=True)
        self.is_busy = False
        self.absences: list[tuple[float, float]] = []
        """For each reconnect, the time of the disconnect and the time at which the client resumed its session."""
        self._port, self._tls, self._has_one_address = port, tls, has_one_address
        self._writers: dict[int, asyncio.StreamWriter] = {}
        self._tasks = [asyncio.create_task(self._stay_connected(client)) for client in self.devices.everyone]

    async def _stay_connected(self, client: int) -> None:
        devices, left_s = self.devices, None
        source = str(LOOPBACK + (0 if self._has_one_address else client)), 0
        while True:
            reader, writer = await asyncio.open_connection(HOST, self._port, ssl=self._tls, local_addr=source)
            self._writers[client] = writer
            with contextlib.closing(writer), contextlib.suppress(ConnectionError):
                writer.write(devices.hello(client))
                while data := await reader.read(1 << 16):
                    reply = devices.receive(client, data)
                    if self.is_busy and client in devices.publishers:
                        reply += devices.publish(client)
                    if not writer.is_closing():
                        writer.write(reply)
                    if left_s is not None and client in devices.sessions:
                        self.absences.append((left_s, time.monotonic()))
                        left_s = None
            devices.disconnected(client)
            left_s = left_s or time.monotonic()

    async def _until(self, is_done: Callable[[], bool]) -> None:
        async with asyncio.timeout(TIMEOUT_S):
            while not is_done():
                await asyncio.sleep(0.05)
                for task in filter(asyncio.Task.done, self._tasks):
                    task.result()

    async def publish(self) -> None:
        """Send one reading from each device, once all clients are logged in."""
        await self._until(lambda: len(self.devices.sessions) == len(self.devices.everyone))
        for client in self.devices.publishers:
            self._writers[client].write(self.devices.publish(client))

    async def check(self) -> None:
        """Send one more reading from each device, and check all deliveries so far. Raises SweepError."""
        self.is_busy = False
        await self.publish()
        await self._until(lambda: self.devices.is_settled)
        self.devices.check()

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()


async def _command(checkout: Path, directory: str, *words: str) -> None:
    done = await run_command(checkout, directory, *words)
    if done.returncode:
        raise SweepError(f"kittiwake {words[0]} has failed: {done.stdout}{done.stderr}")


async def _rebalance(checkout: Path, directory: str) -> None:
    """Spread the devices. Watches the log, because the command's polling would add to the coordinator's CPU time."""
    await _command(checkout, directory, "rebalance", "--no-wait")
    async with asyncio.timeout(TIMEOUT_S):
        while "rebalancing moved" not in Path(directory, "stderr").read_text():
            await asyncio.sleep(0.1)


async def _used(pids: list[int], work: Awaitable[None]) -> tuple[float, float]:
    """Return the CPU time of the processes while `work` is awaited, and its duration."""
    used_s, began_s = sum(map(processor_s, pids)), time.monotonic()
    await work
    return sum(map(processor_s, pids)) - used_s, time.monotonic() - began_s


async def measure(options: argparse.Namespace, checkout: Path, case: str, directory: str) -> dict[str, float]:
    """Run one round. Raises SweepError."""
    devices = Devices(options.devices, SUBSCRIBERS, is_persistent=True).publishers
    write_users(Path(directory, "users.yaml"), json.dumps(users_document(devices)))
    tls, sections = None, dict[str, Any](users="users.yaml", conditions=CONDITIONS)
    sections["output"] = {"path": "output", "all": True}
    sections["processes"] = {"split_after_s": NEVER_S, "merge_after_s": NEVER_S}
    sections["rebalancing"] = {"automatic": False} | ({"clients_per_s": options.pace} if options.pace else {})
    if case != "tcp":
        files, authority = certificates(directory)
        tls, sections["client_port"] = device_context(authority), {"port": 0, "tls": msgspec.to_builtins(files)}
        tls.check_hostname = False  # the certificate names localhost, and the fleet connects by address
    async with own_broker("up", directory, None, checkout, **sections) as broker:
        fleet = Fleet(options.devices, broker.port, tls, has_one_address=case == "tls_nat")
        with contextlib.closing(fleet):
            await fleet.check()
            await _command(checkout, directory, "scale", f"workers={options.workers}")
            before = await sessions_of(broker)
            pids = list(filter(is_actor, process_tree(broker.root_pid)))
            if options.busy:
                fleet.is_busy = True
                await fleet.publish()
            await asyncio.sleep(options.idle)
            used_s, took_s = await _used(pids, _rebalance(checkout, directory))
            await asyncio.sleep(WAKEFUL_S)
            idle_used_s, idle_s = await _used(pids, asyncio.sleep(options.idle))
            await fleet.check()
            after = await sessions_of(broker)
    share = options.devices / options.workers  # under load, the worker with the condition keeps fewer
    if sum(after) < options.devices or after[0] > 1.5 * share or min(after[1:]) < share / 2:
        raise SweepError(f"the sessions have not spread: the workers have {after}")
    moved, absences = before[0] - after[0], fleet.absences
    results = {"moved": moved, "reconnects": len(absences) / moved}
    if not options.busy:
        results["move_us"] = 1e6 * (used_s - idle_used_s * took_s / idle_s) / moved
    if absences:
        results["moves_per_s"] = len(absences) / (absences[-1][1] - min(absences)[0])
        results["away_ms"] = 1000 * median(back_s - left_s for left_s, back_s in absences)
    return results


def compare(options: argparse.Namespace, case: str) -> dict[str, Any]:
    """Run the checkouts' rounds in turn. Return the medians, and the cost of each round."""
    checkouts = {"this": THIS_CHECKOUT} | ({"baseline": options.checkout} if options.checkout else {})
    rounds: dict[str, list[dict[str, float]]] = {name: [] for name in checkouts}
    for _ in range(options.rounds):
        for name, checkout in checkouts.items():
            with tempfile.TemporaryDirectory(prefix="kittiwake-moves-") as directory:
                rounds[name].append(run(measure(options, checkout, case, directory)))
    results: dict[str, Any] = {
        name: {key: round(median(one[key] for one in own), 2) for key in own[0]} for name, own in rounds.items()
    }
    if not options.busy:
        for name, own in rounds.items():
            results[name]["rounds_us"] = [round(one["move_us"]) for one in own]
        if options.checkout and results["baseline"]["move_us"]:
            results["ratio"] = round(results["this"]["move_us"] / results["baseline"]["move_us"], 2)
    return results


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="bench.moves", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--devices", type=int, default=2000)
    parser.add_argument("--workers", type=int, default=8)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--idle", type=float, default=4.0, help="seconds of rest before the moves, and after them")
    parser.add_argument("--busy", action="store_true", help="saturate the cluster during the moves")
    parser.add_argument("--pace", type=int, help="the setting rebalancing.clients_per_s")
    parser.add_argument("--checkout", type=Path, help="another checkout to compare with")
    parser.add_argument("--json", action="store_true", help="one JSON object on stdout")
    options = parser.parse_args(arguments)
    if min(options.devices, options.workers - 1, options.rounds, options.idle) <= 0:
        parser.error("every number must be positive, and there must be at least two workers")
    allow_open_files()
    results = {case: compare(options, case) for case in options.cases}
    show({**results, "environment": environment()}, as_json=options.json)
    return 0


if __name__ == "__main__":
    sys.exit(run_alone(main))
