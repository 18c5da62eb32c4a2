"""A gateway and its upstream broker as real processes, with a loopback line between them that can be cut."""

import asyncio
import contextlib
import json
import random
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any, NamedTuple

from bench.common.brokers import command_process
from bench.common.servers import LOOPBACK, find_program, serving, unused_port
from bench.devices.clients import KittiwakeClient, MosquittoClient, PersistentClient
from cluster.client.address import parse_url

WAIT_LIMIT_S = 60.0


async def until(condition: Callable[[], object], what: str) -> None:
    """Wait for a condition. Raises TimeoutError, which names `what`."""
    deadline_s = time.monotonic() + WAIT_LIMIT_S
    while not condition():
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"waited {WAIT_LIMIT_S:g} s for {what}")
        await asyncio.sleep(0.005)


class Line:
    """A TCP proxy with a delay, which counts what passes and keeps what the gateway has sent."""

    def __init__(self, target_port: int, round_trip_ms: float) -> None:
        self.is_cut = False
        self.port = 0
        self.captured: list[bytearray] = []
        """The bytes from the gateway, for each connection."""
        self.bytes = self.writes = 0
        """The totals of both directions."""
        self.connected_s = 0.0
        """When the last connection was accepted."""
        self.answers = 0
        """The writes of the upstream broker on the last connection."""
        self._target_port, self._delay_s = target_port, round_trip_ms / 2000
        self._writers: set[asyncio.StreamWriter] = set()

    @contextlib.asynccontextmanager
    async def listening(self) -> AsyncIterator[Line]:
        server = await asyncio.start_server(self._relay, LOOPBACK, 0)
        self.port = server.sockets[0].getsockname()[1]
        try:
            yield self
        finally:
            server.close()
            self.cut()

    def cut(self) -> None:
        """Reset the connections, lose what is in flight, and refuse new connections until `is_cut` is cleared."""
        self.is_cut, self.answers = True, 0
        for writer in self._writers:
            writer.transport.abort()

    async def _relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers = {writer}
        try:
            with contextlib.suppress(OSError):
                if not self.is_cut:
                    far_reader, far_writer = await asyncio.open_connection(LOOPBACK, self._target_port)
                    writers.add(far_writer)
                if not self.is_cut and len(writers) == 2:
                    self._writers |= writers
                    self.connected_s, self.answers = time.monotonic(), 0
                    self.captured.append(bytearray())
                    await asyncio.gather(
                        self._pass(reader, far_writer, self.captured[-1]), self._pass(far_reader, writer, None)
                    )
        finally:
            self._writers -= writers
            for one in writers:
                one.transport.abort()

    async def _pass(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, kept: bytearray | None) -> None:
        chunks: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

        async def deliver() -> None:
            while True:
                due_s, data = await chunks.get()
                await asyncio.sleep(due_s - time.monotonic())
                if not data or writer.transport.is_closing():
                    writer.transport.abort()
                    return
                writer.write(data)
                self.answers += kept is None

        delivery = asyncio.create_task(deliver())
        with contextlib.suppress(OSError):
            while data := await reader.read(1 << 18):
                self.bytes, self.writes = self.bytes + len(data), self.writes + 1
                if kept is not None:
                    kept += data
                chunks.put_nowait((time.monotonic() + self._delay_s, data))
        chunks.put_nowait((time.monotonic() + self._delay_s, b""))
        await delivery


class Site(NamedTuple):
    """The MQTT ports of a gateway and of the broker upstream."""

    gateway_port: int
    upstream_port: int
    line: Line
    subscriber: type[MosquittoClient]


@contextlib.asynccontextmanager
async def kittiwake_site(round_trip_ms: float, **outbox: Any) -> AsyncIterator[Site]:
    """Run `kittiwake edge --upstream`, with another `kittiwake edge` as the upstream broker."""
    async with contextlib.AsyncExitStack() as stack:
        city, house = (stack.enter_context(tempfile.TemporaryDirectory(prefix="kittiwake-edge-")) for _ in range(2))
        ports = unused_port(), unused_port()
        _, url = await stack.enter_async_context(command_process("edge", city, mqtt={"port": ports[1]}))
        line = await stack.enter_async_context(Line(parse_url(url)[0][1], round_trip_ms).listening())
        sections = {"name": "house", "mqtt": {"port": ports[0]}, "outbox": outbox}
        upstream = {"url": f"kittiwake://{LOOPBACK}:{line.port}"}
        await stack.enter_async_context(command_process("edge", house, upstream=upstream, **sections))
        await until(lambda: line.answers, "the gateway to connect")
        yield Site(*ports, line, KittiwakeClient)


@contextlib.asynccontextmanager
async def mosquitto_site(round_trip_ms: float, *settings: str) -> AsyncIterator[Site]:
    """Run two Mosquittos with a QoS 1 bridge, whose queue is in memory. `settings` apply to both."""
    ports = unused_port(), unused_port()
    async with contextlib.AsyncExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="kittiwake-bridge-"))
        line = await stack.enter_async_context(Line(ports[1], round_trip_ms).listening())
        bridge = ["connection house", f"address {LOOPBACK}:{line.port}", "topic # out 1", "restart_timeout 1"]
        for port, own in ((ports[1], []), (ports[0], [*bridge, "notifications false", "cleansession false"])):
            path = Path(folder, f"{port}.conf")
            lines = [f"listener {port} {LOOPBACK}", "allow_anonymous true", "max_queued_messages 10000000"]
            path.write_text("\n".join([*lines, *settings, *own, ""]))
            stack.enter_context(serving([find_program("mosquitto"), "-c", path], (LOOPBACK, port)))
        await until(lambda: line.answers, "the bridge to connect")
        yield Site(*ports, line, MosquittoClient)


def air_readings(count: int) -> list[tuple[int, bytes]]:
    """Return (no2, JSON payload) of readings from 20 stations. `no2` is uniform from 0 to 99."""
    rng = random.Random(1)
    places = [(round(rng.uniform(40.3, 40.5), 5), round(rng.uniform(-3.8, -3.6), 5)) for _ in range(20)]
    readings = []
    for n in range(count):
        station, no2 = rng.randrange(len(places)), rng.randrange(100)
        values = {"n": n, "station": station, "lat": places[station][0], "lon": places[station][1], "no2": no2}
        values |= {"pm10": round(rng.uniform(0, 80), 1), "time": 1_800_000_000 + n}
        readings.append((no2, json.dumps(values, separators=(",", ":")).encode()))
    return readings


@contextlib.asynccontextmanager
async def site_clients(site: Site, condition: str) -> AsyncIterator[tuple[PersistentClient, list[bytes]]]:
    """Yield a QoS 1 device at the gateway, and the list of payloads that a subscriber upstream receives."""
    received: list[bytes] = []
    device, subscriber = PersistentClient("station"), site.subscriber("reader", take=received.extend)
    await device.connect(site.gateway_port)
    await subscriber.connect(site.upstream_port)
    try:
        await subscriber.request(subscriber.subscription(condition))
        yield device, received
    finally:
        device.transport.abort()
        subscriber.transport.abort()
