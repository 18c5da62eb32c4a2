"""The load processes of `bench.fleet`. Each holds the devices of one port, and a sender that publishes to them."""

import asyncio
import contextlib
import gc
import math
import random
import time
import zlib
from collections.abc import Callable
from multiprocessing.connection import Connection

from bench.common.process import run
from bench.devices.clients import CONNECT, SUBSCRIBE, TOPIC, PersistentClient, mqtt_packet, mqtt_text
from bench.devices.load import CONNECTING, TURN_S

ATTEMPT_S = 30.0
"""How long a device waits for its connection and its login, before it tries again."""
BACKOFF_S, BACKOFF_MAX_S = 1.0, 30.0
PASSWORD = "a chosen password"
WINDOW = 100
"""The most messages that a load process has in flight when it sends one for each device."""


class FleetDevice(PersistentClient):
    """A persistent MQTT session with one QoS 1 subscription, to the topic that has the device's name."""

    def __init__(self, name: str) -> None:
        super().__init__(name, take=self._received)
        self.owed: set[bytes] = set()
        """The payloads that were published to the device and have not arrived."""
        self.attempts = 0
        self.backoff_max_s = BACKOFF_MAX_S
        self.back_s = math.inf
        """The monotonic time of the login by `stay_connected`; infinite while it has no connection."""
        self._is_lost = False
        self._jitter: Callable[[], float] = random.random
        # One address has too few ports for a fleet, and Linux takes milliseconds to find one of the last.
        self._source = f"127.0.0.{1 + zlib.crc32(name.encode()) % 250}"

    def _received(self, payloads: list[bytes]) -> None:
        self.owed.difference_update(payloads)

    def subscription(self, condition: str) -> bytes:
        return mqtt_packet(SUBSCRIBE, b"\0\1" + mqtt_text(f"{TOPIC}/{self.name}") + b"\1")

    def publish_to(self, device: FleetDevice, number: int) -> None:
        payload, self._topic = b'{"number": %d, "temperature": 21.5}' % number, mqtt_text(f"{TOPIC}/{device.name}")
        device.owed.add(payload)
        self.transport.write(self.publication(payload, 0))

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_lost = True
        self._answered.set()

    async def join(self, port: int) -> None:
        """Connect and subscribe. Raises ConnectionError if the broker refuses either."""
        await self.connect(port, self._source)
        if not self._is_lost:
            await self.request(self.subscription(""))
        if self._is_lost:
            raise ConnectionError(f"the broker has refused {self.name}")

    async def stay_connected(self, port: int) -> None:
        """Drop the connection, and resume the session now and after every later loss.

        Such losses happen in a storm. The kernel still retransmits the CONNECT of an attempt that the device has given
        up, and when it arrives, MQTT requires the broker to close the device's newer connection.
        """
        while True:
            await self._come_back(port)
            self.back_s = time.monotonic()
            while not self._is_lost:
                self._answered.clear()
                await self._answered.wait()
            self.back_s = math.inf

    async def _come_back(self, port: int) -> None:
        """Try to log in until it succeeds, with the randomised backoff of a device's firmware."""
        backoff_s = 0.0
        while True:
            if self.transport is not None:
                self.transport.abort()
            await asyncio.sleep(0.01 + backoff_s * self._jitter())  # `connection_lost` is called meanwhile
            self._is_lost, self._rest = False, b""
            self.attempts += 1
            with contextlib.suppress(OSError):  # this includes TimeoutError
                async with asyncio.timeout(ATTEMPT_S):
                    await self.connect(port, self._source)
                if not self._is_lost:
                    return
            backoff_s = min(max(2 * backoff_s, BACKOFF_S), self.backoff_max_s)


class PasswordDevice(FleetDevice):
    """A device that is a user of its own."""

    def login(self) -> bytes:
        super().login()
        credentials = b"".join(map(mqtt_text, (self.name, self.name, PASSWORD)))
        return mqtt_packet(CONNECT, mqtt_text("MQTT") + bytes([4, 0xC0, 0, 0]) + credentials)


class FleetLoad:
    """The phases of load. Each returns the number of messages that have not arrived within `timeout_s`."""

    def __init__(self, name: str, count: int, port: int, sender_port: int, timeout_s: float) -> None:
        self._devices = [FleetDevice(f"{name}-{number}") for number in range(count)]
        self._sender = FleetDevice(f"{name}-sender")
        self._port, self._sender_port, self._timeout_s = port, sender_port, timeout_s
        self._sent = 0

    async def warm_up(self) -> int:
        """Pass one message through the broker, so that what it loads on first use does not count for the devices."""
        await self._sender.join(self._sender_port)
        self._sender.publish_to(self._sender, 0)
        await self._until(lambda: not self._sender.owed)
        return len(self._sender.owed)

    async def join(self) -> int:
        for begin in range(0, len(self._devices), CONNECTING):
            await asyncio.gather(*(one.join(self._port) for one in self._devices[begin : begin + CONNECTING]))
        return 0

    async def use(self) -> int:
        """Let each device publish one message to its own subscription, as fast as the broker delivers them."""
        deadline = time.monotonic() + self._timeout_s
        for number, device in enumerate(self._devices):
            while number >= WINDOW and self._devices[number - WINDOW].owed and time.monotonic() < deadline:
                await asyncio.sleep(TURN_S)
            device.publish_to(device, -1)
        return await self._missing()

    async def publish(self, rate: float, total: int) -> int:
        """Let the devices take turns in publishing to their own subscriptions."""
        begun_s, first = time.monotonic(), self._sent
        while self._sent < first + total:
            while self._sent < first + min((time.monotonic() - begun_s) * rate, total):
                device = self._devices[self._sent % len(self._devices)]
                self._sent += 1
                device.publish_to(device, self._sent)
            await asyncio.sleep(TURN_S)
        return await self._missing()

    async def reconnect(self) -> tuple[int, float, int]:
        """Reconnect all devices at once, while the sender publishes a message to each of them.

        Also returns the seconds until all were logged in again, and the number of their attempts.
        """
        begun_s = time.monotonic()
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(device.stay_connected(self._port)) for device in self._devices]
            sending = group.create_task(self._send_to_all())
            is_back = await self._until(lambda: sending.done() and all(one.back_s < math.inf for one in self._devices))
            back_s = max(one.back_s for one in self._devices) - begun_s
            missing = await self._missing() if is_back else 0
            for task in (sending, *tasks):
                task.cancel()
        if not is_back:
            raise SystemExit(f"bench.fleet: not all devices were back and sent to within {self._timeout_s:g} s")
        return missing, back_s, sum(device.attempts for device in self._devices)

    async def log_in(self, is_elsewhere: bool) -> tuple[float, int]:
        """Connect all devices at once with passwords. Return the seconds, and how many were logged in by then."""
        fleet, begun_s = [PasswordDevice(one.name) for one in self._devices], time.monotonic()
        port = self._sender_port if is_elsewhere else self._port
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(device.stay_connected(port)) for device in fleet]
            await self._until(lambda: all(one.back_s < math.inf for one in fleet))
            for task, device in zip(tasks, fleet, strict=True):
                task.cancel()
                if device.transport is not None:
                    device.transport.abort()
        return time.monotonic() - begun_s, sum(one.back_s < math.inf for one in fleet)

    async def _send_to_all(self) -> None:
        for device in self._devices:
            while self._sender.unacknowledged >= WINDOW:
                if self._sender.transport.is_closing():
                    raise SystemExit("bench.fleet: the broker has dropped the sender's connection")
                await asyncio.sleep(TURN_S)
            self._sender.publish_to(device, 0)

    async def _missing(self) -> int:
        await self._until(lambda: not any(device.owed for device in self._devices))
        missing = sum(len(device.owed) for device in self._devices)
        for device in self._devices:
            device.owed.clear()
        return missing

    async def _until(self, is_done: Callable[[], bool]) -> bool:
        deadline = time.monotonic() + self._timeout_s
        while not is_done() and time.monotonic() < deadline:
            await asyncio.sleep(0.05)
        return is_done()


async def _serve(load: FleetLoad, pipe: Connection) -> None:
    gc.disable()
    with contextlib.suppress(EOFError):
        while (order := await asyncio.to_thread(pipe.recv)) is not None:
            phase, *arguments = order
            pipe.send(await getattr(load, phase)(*arguments))


def devices(name: str, count: int, port: int, sender_port: int, timeout_s: float, pipe: Connection) -> None:
    """Run a load process. It receives a method name of `FleetLoad` with its arguments, and replies with the result."""
    run(_serve(FleetLoad(name, count, port, sender_port, timeout_s), pipe))
