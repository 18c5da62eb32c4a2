"""Measure recovery from a thundering herd: thousands of clients are disconnected and reconnect at once.

    uv run python -m bench.herd --clients 2000 --rounds 3 --json
    uv run python -m bench.herd --mqtt --tls --clients 10000 --rounds 1   # MQTT devices: see `herd_mqtt.py`

Each client has its own subscription. All transports are aborted together, and the SDK reconnects automatically. A
client has recovered when it receives a publication that it sent after the disconnect. A separate client, the stranger,
then publishes once to each client to verify its subscription. Another client, the witness, measures latency by
publishing to itself 100 times per second. The herd runs at idle priority, because it represents other machines.

    back_s         time from the disconnect to recovery, over all rounds
    attempts       mean connection attempts per recovery
    witness_ms     the witness's latency before and during the reconnects
    not_back       clients that did not recover within `--timeout`
    lost, doubled  lost and duplicated publications of the stranger
    cores          CPU load of the connection points before the first round and after the last

The exit status is 1 if a client did not recover, a slice failed, or a publication was lost or duplicated.

With `--mqtt`, the command prints three checks for each broker, and fails if Kittiwake misses one.

* `all_get_in`: Within `--timeout`, every device has logged in, and a monitor has received the birth message that it
  then publishes.
* `no_false_will`: Each will belongs to a connection that the device has ended, arrives once, and precedes its device's
  next birth message. A device can give up an accepted login before it has read CONNACK. MQTT requires that will, and
  the result `abandoned_wills` counts it.
* `p99_under_a_second`: A connected subscriber publishes to itself 100 times a second with QoS 1. Its p99 latency during
  the storm is under 1 s.
"""

import argparse
import asyncio
import contextlib
import os
import sys
import tempfile
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any

from bench import herd_mqtt
from bench.common import load
from bench.common.certificates import certificates
from bench.common.environment import environment
from bench.common.machine_lock import run_alone
from bench.common.printing import exit_status, show
from bench.common.process import cpu_s, run
from bench.common.workers import Workers
from bench.recovery.report import finite, quantiles
from cluster import Client, connect
from cluster.client.address import TcpConnector, parse_url
from cluster.client.tls import Tls
from cluster.errors import KittiwakeError

BUSY_S = 1.0
CONNECTING = 200
"""The number of concurrent logins during setup, limited so that setup is not itself a thundering herd."""
DUPLICATE_WAIT_S = 0.3
WITNESS_PER_S = 100


class CountingConnector:
    """A connector that counts connection attempts and remembers the latest transport."""

    def __init__(self, connector: TcpConnector) -> None:
        self._connector = connector
        self.patience_s = connector.patience_s
        self.attempts = 0
        self.transport: asyncio.Transport | None = None

    async def __call__(self, factory: Callable[[], asyncio.Protocol]) -> asyncio.Transport:
        self.attempts += 1
        self.transport = await self._connector(factory)
        return self.transport


def connector_for(url: str, tls: Tls | None) -> TcpConnector:
    """Return a connector for the first host in a URL."""
    host, port = parse_url(url)[0]
    return TcpConnector(host, port, tls, host)


class HerdClient:
    """A client that the benchmark disconnects once per round. It checks its recovery by publishing to itself."""

    def __init__(self, url: str, number: int, tls: Tls | None) -> None:
        self.number = number
        self.back: float | None = None
        self.round = 0
        self.heard: list[int] = []
        self.connector = CountingConnector(connector_for(url, tls))
        self.client: Client = connect(client_id=f"herd-{number}", connector=self.connector, connect_timeout_s=60.0)

    async def begin(self) -> asyncio.Task[None]:
        await self.client
        stream = await self.client.subscribe(f"member == {self.number}")
        return asyncio.create_task(self._read(stream))

    async def _read(self, stream: Any) -> None:
        async for notification in stream:
            attributes = notification.attributes
            if "stranger" in attributes:
                self.heard.append(attributes["stranger"])
            elif attributes["round"] == self.round and self.back is None:
                self.back = time.monotonic()

    def cut(self, round: int) -> None:
        """Abort the client's connection, which starts a new round of reconnecting."""
        self.round, self.back = round, None
        self.connector.attempts = 0
        if self.connector.transport is not None:
            self.connector.transport.abort()

    async def come_back(self) -> None:
        """Publish a message that matches this client's own subscription, to test that it was restored."""
        with contextlib.suppress(KittiwakeError):
            await self.client.publish({"member": self.number, "round": self.round})


async def _herd(urls: list[str], ca: str | None, numbers: range, timeout_s: float, pipe: Connection) -> None:
    tls = None if ca is None else Tls(ca)
    members = [HerdClient(urls[number % len(urls)], number, tls) for number in numbers]
    readers: list[asyncio.Task[None]] = []
    for begin in range(0, len(members), CONNECTING):
        readers += await asyncio.gather(*(member.begin() for member in members[begin : begin + CONNECTING]))
    pipe.send(None)
    loop = asyncio.get_running_loop()
    while (order := await loop.run_in_executor(None, pipe.recv)) is not None:
        what, value = order
        if what == "cut":
            at = time.monotonic()
            for member in members:
                member.cut(value)
            publishing = [asyncio.create_task(member.come_back()) for member in members]
            while any(member.back is None for member in members) and time.monotonic() < at + timeout_s:
                await asyncio.sleep(0.01)
            for connector in publishing:
                connector.cancel()
            back = [None if member.back is None else member.back - at for member in members]
            pipe.send((back, sum(member.connector.attempts for member in members)))
        else:
            deadline = time.monotonic() + timeout_s
            while any(value not in member.heard for member in members) and time.monotonic() < deadline:
                await asyncio.sleep(0.01)
            await asyncio.sleep(DUPLICATE_WAIT_S)
            heard = [member.heard.count(value) for member in members]
            pipe.send((heard.count(0), sum(max(count - 1, 0) for count in heard)))
    for reader in readers:
        reader.cancel()
    await asyncio.gather(*(member.client.close() for member in members), return_exceptions=True)


def herd(urls: list[str], ca: str | None, numbers: range, timeout_s: float, pipe: Connection) -> None:
    """Run a process of reconnecting clients. It sends None when they are connected, and exits on receiving None.

    The command ("cut", round) returns each client's recovery time and the total connection attempts. The command
    ("heard", round) returns the numbers of lost and duplicated publications.
    """
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    run(_herd(urls, ca, numbers, timeout_s, pipe))


async def _witness(url: str, ca: str | None, pipe: Connection) -> None:
    delays: list[float] = []
    tls = None if ca is None else Tls(ca)
    async with connect(client_id="witness", connector=connector_for(url, tls), connect_timeout_s=60.0) as client:
        stream = await client.subscribe("exists due")

        async def read() -> None:
            async for notification in stream:
                due: Any = notification.attributes["due"]
                delays.append((time.monotonic() - due) * 1e3)

        async def publish() -> None:
            due = time.monotonic()
            while True:
                due += 1 / WITNESS_PER_S
                await asyncio.sleep(max(0.0, due - time.monotonic()))
                await client.publish({"due": due}, ack="none")

        tasks = [asyncio.create_task(read()), asyncio.create_task(publish())]
        pipe.send(None)
        while await asyncio.to_thread(pipe.recv) is not None:
            pipe.send(delays.copy())
            delays.clear()
        for task in tasks:
            task.cancel()


def witness(url: str, ca: str | None, pipe: Connection) -> None:
    """Run the latency probe. It answers each request with the new latencies in milliseconds, and exits on None."""
    run(_witness(url, ca, pipe))


def _delay(found: list[float]) -> dict[str, float]:
    ordered = sorted(found)
    return {f"p{percent}": round(ordered[len(ordered) * percent // 100], 1) for percent in (50, 99) if ordered}


async def measure(options: argparse.Namespace, directory: str) -> dict[str, Any]:
    from actors.launch import launch
    from cluster.config import ClientPort, Config, Layers

    tls, ca = certificates(directory) if options.tls else (None, None)

    config = Config(
        name="herd",
        data_directory=directory,
        client_port=ClientPort(port=0, shared=False, tls=tls),
        timing=load.PATIENT,
        processes=load.SEPARATE,
        layers=Layers(connection_points=options.connection_points),
    )
    workers = Workers()
    names = [f"herd {place}" for place in range(options.processes)]

    async def broadcast(order: Any) -> list[Any]:
        for name in names:
            workers.send(name, order)
        return [await workers.receive(name) for name in names]

    async def delays() -> list[float]:
        workers.send("witness", "delays")
        found: list[float] = await workers.receive("witness")
        return found

    async with launch(config) as broker:
        members = (await broker.status())["members"]
        pids = [row["pid"] for row in members if row["layer"] == "connection_point"]

        async def cores() -> float:
            before = sum(map(cpu_s, pids))
            await asyncio.sleep(BUSY_S)
            return round((sum(map(cpu_s, pids)) - before) / BUSY_S, 2)

        try:
            for place, name in enumerate(names):
                numbers = range(place, options.clients, options.processes)
                workers.start(name, herd, broker.endpoints, ca, numbers, options.timeout)
            workers.start("witness", witness, broker.endpoints[0], ca)
            for name in (*names, "witness"):
                await workers.receive(name)
            await delays()
            before = await cores()
            await asyncio.sleep(options.calm - BUSY_S)
            calm = await delays()
            stormy: list[float] = []
            back: list[float | None] = []
            lost = duplicates = attempts = 0
            stranger_connector = connector_for(broker.endpoints[0], None if ca is None else Tls(ca))
            async with connect(client_id="stranger", connector=stranger_connector) as stranger:
                for number in range(1, options.rounds + 1):
                    await delays()
                    for some, tried in await broadcast(("cut", number)):
                        back += some
                        attempts += tried
                    stormy += await delays()
                    await stranger.publish_many({"member": n, "stranger": number} for n in range(options.clients))
                    for missing, again in await broadcast(("heard", number)):
                        lost += missing
                        duplicates += again
            after = await cores()
            status = await broker.status()
            for name in (*names, "witness"):
                workers.send(name, None)
        finally:
            await asyncio.to_thread(workers.close)
    rounds = [back[at : at + options.clients] for at in range(0, len(back), options.clients)]
    return {
        "clients": options.clients,
        "tls": options.tls,
        "rounds": options.rounds,
        "connection_points": options.connection_points,
        "back_s": quantiles(back),
        "last_back_s": [quantiles(one)["max"] for one in rounds],
        "attempts": round(attempts / len(back), 2),
        "witness_ms": {"before": _delay(calm), "meanwhile": _delay(stormy)},
        "not_back": sum(one is None for one in back),
        "lost": lost,
        "doubled": duplicates,
        "sessions": status["sessions"] - 1,  # without the witness
        "lost_roles": status["lost"],
        "cores": {"before": finite(before), "after": finite(after)},
    }


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="bench.herd", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--clients", type=int, default=2000)
    parser.add_argument("--rounds", type=int, default=3, help="number of mass disconnects")
    parser.add_argument("--tls", action="store_true", help="connect over TLS")
    parser.add_argument("--mqtt", action="store_true", help="MQTT devices return to one worker, and to Mosquitto")
    parser.add_argument("--connection-points", type=int, default=1)
    parser.add_argument("--processes", type=int, default=2, help="number of client processes")
    parser.add_argument("--timeout", type=float, default=60.0, help="seconds to wait for recovery and for delivery")
    parser.add_argument("--calm", type=float, default=15.0, help="seconds of baseline latency measurement")
    parser.add_argument("--json", action="store_true", help="one JSON object on stdout")
    options = parser.parse_args(arguments)
    if min(options.clients, options.rounds, options.connection_points, options.processes) < 1 or options.timeout <= 0:
        raise SystemExit("bench.herd: every number must be positive")
    if options.mqtt and options.connection_points > 1:
        raise SystemExit("bench.herd: --mqtt measures one worker")
    with tempfile.TemporaryDirectory(prefix="kittiwake-herd-") as directory, contextlib.redirect_stdout(sys.stderr):
        results = asyncio.run((herd_mqtt.measure if options.mqtt else measure)(options, directory))
    show(results | {"environment": environment()}, as_json=options.json)
    if options.mqtt:
        return exit_status([name for name, holds in results["kittiwake_verdict"].items() if not holds])
    return 1 if any(results[name] for name in ("not_back", "lost", "doubled", "lost_roles")) else 0


if __name__ == "__main__":
    sys.exit(run_alone(main))
