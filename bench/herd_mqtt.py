"""The storm of `bench.herd --mqtt`: a fleet of MQTT devices returns at once to one worker, and to Mosquitto.

Each device logs in with a secret, a persistent session and a will, and then publishes a birth message. Both messages
carry the number of the connection. All connections are cut together. The devices return at once, and retry with a
randomised backoff. They run at idle priority, because they represent other machines.

Two subscribers stay connected, in the benchmark's own process. The monitor receives the births and wills. The witness
publishes to itself with QoS 1, and has a will and a short keep-alive.

    not_back         devices without a connection, or whose birth has not reached the monitor, after `--timeout`
    false_wills      wills of a connection that the device did not end, repeated wills, and wills after its next birth
    abandoned_wills  wills of an accepted login that the device gave up before it read CONNACK; MQTT requires them
    witness_ms       the witness's latency before and during the storms; a message that never arrives is infinitely late

The exit status is 1 unless all devices get into Kittiwake, no will is false, and the p99 latency is under a second.
"""

import argparse
import asyncio
import contextlib
import gc
import json
import logging
import math
import os
import ssl
import tempfile
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import msgspec

from actors.broker.listener.open_files import allow_open_files
from actors.broker.storage.users_file import write_users
from bench.common.brokers import LOSSLESS_MOSQUITTO, RunningBroker, command_of, other_broker, own_broker
from bench.common.certificates import certificates, device_context
from bench.common.process import processor_s, run
from bench.common.workers import Workers
from bench.devices.clients import CONNECT, SUBSCRIBE, mqtt_packet, mqtt_text
from bench.devices.load import CONNECTING, LAST_S
from bench.fleet.load import FleetDevice
from bench.recovery.report import finite, quantiles
from bench.sweep.logins import SECRET, USERS

GOAL_MS = 1000
WITNESS_PER_S, WITNESS_KEEP_ALIVE_S = 100, 2
LATE_WILLS_S = 1.0
"""How long the monitor waits for further wills after the last birth."""
STATES = "states"
"""The topic prefix of births and wills, whose payload is `KIND DEVICE CONNECTION`."""

Connections = dict[str, int]
"""The number of each device's current connection."""


class StormDevice(FleetDevice):
    """A persistent session with a will, which publishes a birth message after each login."""

    def __init__(self, name: str, tls: ssl.SSLContext | None, keep_alive_s: int = 0) -> None:
        super().__init__(name)
        self.connection = 0
        self.given_up: list[int] = []  # the connections that the device closed without having read CONNACK
        self._tls, self._keep_alive_s = tls, keep_alive_s

    async def connect(self, port: int, source: str | None = None) -> None:
        secure: dict[str, Any] = {"ssl": self._tls, "server_hostname": "localhost"} if self._tls else {}
        loop, local = asyncio.get_running_loop(), (self._source, 0)
        self.transport, _ = await loop.create_connection(lambda: self, "127.0.0.1", port, local_addr=local, **secure)
        try:
            await self.request(self.login())
        except asyncio.CancelledError, TimeoutError:
            self.given_up.append(self.connection)
            raise
        if not self._is_lost:
            self.publish(f"{STATES}/{self.name}", f"birth {self.name} {self.connection}")

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._is_lost = False  # with TLS, the previous connection's end can be reported after this attempt has begun

    def login(self) -> bytes:
        super().login()
        self.connection += 1
        texts = self.name, f"{STATES}/{self.name}", f"will {self.name} {self.connection}", "fleet", SECRET
        flags = 0xCC  # a user name, a password, and a will with QoS 1
        header = mqtt_text("MQTT") + bytes([4, flags]) + self._keep_alive_s.to_bytes(2)
        return mqtt_packet(CONNECT, header + b"".join(map(mqtt_text, texts)))

    def publish(self, topic: str, payload: str) -> None:
        self._topic = mqtt_text(topic)
        if not self.transport.is_closing():
            self.transport.write(self.publication(payload.encode(), 0))

    async def subscribe(self, port: int, topics: str, take: Callable[[list[bytes]], None]) -> None:
        self._take = take
        await self.connect(port)
        await self.request(mqtt_packet(SUBSCRIBE, b"\0\1" + mqtt_text(topics) + b"\1"))


class WillLedger:
    """Counts the wills that the monitor receives, and those among them that are false."""

    def __init__(self) -> None:
        self.wills = self.abandoned_wills = self._misplaced = 0
        self._unexpected: list[tuple[str, int]] = []
        self._births: Connections = {}
        self._cut: set[tuple[str, int]] = set()

    def expect_wills(self, cut: Connections) -> None:
        self._cut.update(cut.items())

    @property
    def false_wills(self) -> int:
        return self._misplaced + len(self._unexpected)

    def excuse(self, device: str, given_up: list[int]) -> None:
        """Accept one will for each login that the device itself has given up."""
        for connection in given_up:
            if (device, connection) in self._unexpected:
                self._unexpected.remove((device, connection))
                self.abandoned_wills += 1

    def take(self, payloads: list[bytes]) -> None:
        for kind, device, number in (payload.decode().split() for payload in payloads):
            connection, born = int(number), self._births.get(device, 0)
            if kind == "birth":
                self._births[device] = max(born, connection)
            else:
                self.wills += 1
                if born > connection:
                    self._misplaced += 1
                elif (device, connection) not in self._cut:
                    self._unexpected.append((device, connection))
                self._cut.discard((device, connection))

    def count_unborn(self, connections: Connections) -> int:
        return sum(self._births.get(device, 0) < connection for device, connection in connections.items())


async def _wait_until(is_done: Callable[[], bool], timeout_s: float) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while not is_done():
                await asyncio.sleep(0.05)


async def _devices(port: int, authority: str | None, numbers: range, timeout_s: float, pipe: Connection) -> None:
    # uvloop logs each handshake that a device has given up.
    logging.getLogger("asyncio").addFilter(lambda record: "never retrieved" not in record.getMessage())
    tls = device_context(authority) if authority else None
    fleet = [StormDevice(f"device-{number}", tls) for number in numbers]
    for begin in range(0, len(fleet), CONNECTING):
        await asyncio.gather(*(device.connect(port) for device in fleet[begin : begin + CONNECTING]))
    gc.disable()
    pipe.send({device.name: device.connection for device in fleet})
    tasks: list[asyncio.Task[None]] = []
    while await asyncio.to_thread(pipe.recv) is not None:
        for task in tasks:
            task.cancel()
        for device in fleet:
            device.back_s, device.attempts = math.inf, 0
        cut_s, tasks = time.monotonic(), [asyncio.create_task(device.stay_connected(port)) for device in fleet]
        await _wait_until(lambda: all(device.back_s < math.inf for device in fleet), timeout_s)
        pipe.send({one.name: (one.connection, one.attempts, finite(one.back_s - cut_s), one.given_up) for one in fleet})


def devices(port: int, authority: str | None, numbers: range, timeout_s: float, pipe: Connection) -> None:
    """Run a process of devices. It sends their Connections once they have logged in, and exits on receiving None.

    Any other message starts a storm. The reply has each device's connection, attempts, seconds until it was back,
    and the logins that it gave up.
    """
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    run(_devices(port, authority, numbers, timeout_s, pipe))


class Witness:
    """Publishes to itself at a fixed rate, and measures the latency from the scheduled time."""

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        self._client = StormDevice("witness", tls, WITNESS_KEEP_ALIVE_S)
        self._latencies_ms: dict[float, float] = {}

    async def start(self, port: int) -> asyncio.Task[None]:
        await self._client.subscribe(port, "witness", self._take)
        return asyncio.create_task(self._publish())

    async def latencies_ms(self, begin_s: float, end_s: float) -> list[float]:
        """Return the latencies of the messages that were due in a past period, after waiting for those in flight."""

        def found() -> list[float]:
            return [latency_ms for due_s, latency_ms in self._latencies_ms.items() if begin_s <= due_s <= end_s]

        await _wait_until(lambda: math.inf not in found(), LAST_S)
        return found()

    async def _publish(self) -> None:
        due_s = time.monotonic()
        while True:
            self._latencies_ms[due_s] = math.inf
            self._client.publish("witness", repr(due_s))
            due_s += 1 / WITNESS_PER_S
            await asyncio.sleep(due_s - time.monotonic())

    def _take(self, payloads: list[bytes]) -> None:
        for due_s in map(float, payloads):
            self._latencies_ms[due_s] = 1e3 * (time.monotonic() - due_s)


def _latency(latencies_ms: list[float]) -> dict[str, float | None]:
    ordered = sorted(latencies_ms) or [math.inf]
    places = {"p50": len(ordered) // 2, "p99": len(ordered) * 99 // 100, "max": -1}
    return {name: finite(round(ordered[place], 1)) for name, place in places.items()}


async def _storms(broker: RunningBroker, authority: str | None, options: argparse.Namespace) -> dict[str, Any]:
    tls, ledger, workers = device_context(authority) if authority else None, WillLedger(), Workers()
    await StormDevice("monitor", tls).subscribe(broker.port, f"{STATES}/#", ledger.take)
    witness = Witness(tls)
    publishing = await witness.start(broker.port)

    async def replies() -> dict[str, Any]:
        parts = [await workers.receive(name, options.timeout + 300) for name in workers.pids]
        return {device: value for part in parts for device, value in part.items()}

    async def await_births(connections: Connections) -> int:
        await _wait_until(lambda: not ledger.count_unborn(connections), options.timeout)
        return ledger.count_unborn(connections)

    stormy_ms: list[float] = []
    back_s: list[float | None] = []
    attempts, not_back, used_s = 0, 0, 0.0
    try:
        for place in range(options.processes):
            numbers = range(place, options.clients, options.processes)
            workers.start(f"herd {place}", devices, broker.port, authority, numbers, options.timeout)
        connections = await replies()
        if unborn := await await_births(connections):
            raise RuntimeError(f"the first login of {unborn} devices has failed")
        await asyncio.sleep(options.calm)
        calm_ms = await witness.latencies_ms(time.monotonic() - options.calm, time.monotonic())
        for _ in range(options.rounds):
            ledger.expect_wills(connections)
            begin_s, before_s = time.monotonic(), sum(map(processor_s, broker.pids))
            for name in workers.pids:
                workers.send(name, "cut")
            returns = await replies()
            connections = {device: number for device, (number, _, seconds, _) in returns.items() if seconds is not None}
            not_back += options.clients - len(connections) + await await_births(connections)
            used_s += sum(map(processor_s, broker.pids)) - before_s
            stormy_ms += await witness.latencies_ms(begin_s, time.monotonic())
            attempts += sum(count for _, count, _, _ in returns.values())
            back_s += [seconds for _, _, seconds, _ in returns.values()]
            await asyncio.sleep(LATE_WILLS_S)
            for device, (*_, given_up) in returns.items():
                ledger.excuse(device, given_up)
        # The devices' exit causes further wills, so read the counts first.
        wills = {"wills": ledger.wills, "false_wills": ledger.false_wills, "abandoned_wills": ledger.abandoned_wills}
        for name in workers.pids:
            workers.send(name, None)
    finally:
        publishing.cancel()
        await asyncio.to_thread(workers.close)
    return {
        "not_back": not_back,
        **wills,
        "witness_ms": {"before": _latency(calm_ms), "meanwhile": _latency(stormy_ms)},
        "back_s": quantiles(back_s),
        "attempts": round(attempts / len(back_s), 2),
        "cpu_ms_per_return": round(1e3 * used_s / len(back_s), 2),
    }


def verdict(results: dict[str, Any]) -> dict[str, bool]:
    """Return whether each of the three requirements holds for one broker."""
    p99_ms = results["witness_ms"]["meanwhile"]["p99"]
    return {
        "all_get_in": not results["not_back"],
        "no_false_will": not results["false_wills"],
        "p99_under_a_second": p99_ms is not None and p99_ms < GOAL_MS,
    }


async def measure(options: argparse.Namespace, directory: str) -> dict[str, Any]:
    """Run the storms against Mosquitto and then against one worker. Return the results by broker."""
    if command_of("mosquitto") is None:
        raise SystemExit("bench.herd: --mqtt compares with mosquitto, which is not installed")
    allow_open_files()
    files, authority = certificates(directory) if options.tls else (None, None)
    own = tempfile.mkdtemp(dir=directory)
    write_users(Path(own, "users.yaml"), json.dumps(USERS))
    port = {"port": 0, "tls": msgspec.to_builtins(files)}
    brokers = {
        "mosquitto": other_broker("mosquitto", directory, LOSSLESS_MOSQUITTO, files),
        "kittiwake": own_broker("up", own, client_port=port, processes={"placement": "shared"}),
    }
    results: dict[str, Any] = {"clients": options.clients, "tls": options.tls, "rounds": options.rounds}
    for name, starting in brokers.items():
        async with starting as broker:
            results[name] = await _storms(broker, authority, options)
        results[f"{name}_verdict"] = verdict(results[name])
    return results
