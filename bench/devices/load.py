"""The two processes of `bench.devices`: the devices, and their subscribers. Each ends with the order None."""

from __future__ import annotations

import asyncio
import gc
import time
from functools import partial
from multiprocessing.connection import Connection

import msgspec

from bench.common.process import run
from bench.devices.clients import DeviceClient

CONNECTING = 100
"""Clients that log in at a time."""
TURN_S = 0.002
"""Devices that are due within this time send together."""
LAST_S = 5.0
"""What is underway at the end has so long to arrive."""
VALUES = 100_000
"""A reading's `no2` is below this. The filters divide the range among them, so each reading matches one."""
STRIDE = 61_803
"""From one reading's `no2` to the next; by the golden ratio, so that values are spread evenly."""


class DeviceReading(msgspec.Struct, gc=False):
    """What subscribers read of a payload. due: when it was to be sent, on the monotonic clock; unique."""

    due: float
    no2: int


_decode = msgspec.json.Decoder(DeviceReading).decode


async def _devices(kind: type[DeviceClient], port: int, count: int, qos: int, pipe: Connection) -> None:
    clients = [kind(f"device-{number}", qos) for number in range(count)]
    for begin in range(0, count, CONNECTING):
        await asyncio.gather(*(client.connect(port) for client in clients[begin : begin + CONNECTING]))
    gc.disable()
    pipe.send(None)
    while (order := await asyncio.to_thread(pipe.recv)) is not None:
        rate, total = order
        begun_s, sent = time.monotonic(), 0
        while sent < total:
            due = min((time.monotonic() - begun_s) * rate, total)
            while sent < due:
                client, no2 = clients[sent % count], sent * STRIDE % VALUES
                payload = b'{"due": %.6f, "no2": %d, "temperature": 21.5}' % (begun_s + sent / rate, no2)
                client.transport.write(client.publication(payload, no2))
                sent += 1
            await asyncio.sleep(TURN_S)
        pipe.send(None)


def devices(kind: type[DeviceClient], port: int, count: int, qos: int, pipe: Connection) -> None:
    """Send None when all devices are connected, and after each order: (publications a second, how many)."""
    run(_devices(kind, port, count, qos, pipe))


class DeviceTally:
    """What the subscribers got. delays: in seconds, by reading. wrong: readings that came twice or unasked."""

    def __init__(self, *, is_filtered: bool) -> None:
        self._is_filtered = is_filtered
        self.delays: dict[float, float] = {}
        self.wrong = 0

    def take(self, wanted: range, payloads: list[bytes]) -> None:
        """Count what has come to the subscriber that wants these values."""
        now_s = time.monotonic()
        for reading in map(_decode, payloads):
            if reading.no2 in wanted:
                self.wrong += reading.due in self.delays
                self.delays[reading.due] = now_s - reading.due
            elif self._is_filtered:
                self.wrong += 1


async def _subscribers(kind: type[DeviceClient], port: int, filters: int, pipe: Connection) -> None:
    tally = DeviceTally(is_filtered=kind.FILTERS)
    count = max(filters, 1)
    for number in range(count):
        wanted = range(VALUES * number // count, VALUES * (number + 1) // count)
        client = kind(f"subscriber-{number}", take=partial(tally.take, wanted))
        await client.connect(port)
        await client.request(client.subscription(f"no2 >= {wanted.start} and no2 < {wanted.stop}" if filters else ""))
    gc.disable()
    pipe.send(None)
    while (expected := await asyncio.to_thread(pipe.recv)) is not None:
        deadline = time.monotonic() + LAST_S
        while len(tally.delays) < expected and time.monotonic() < deadline:
            await asyncio.sleep(0.01)
        pipe.send((sorted(tally.delays.values()), tally.wrong))
        tally.delays, tally.wrong = {}, 0


def subscribers(kind: type[DeviceClient], port: int, filters: int, pipe: Connection) -> None:
    """Send None when all have subscribed. An order says how many readings were published since the last one; its
    answer is their delays, ascending, and how many were wrong."""
    run(_subscribers(kind, port, filters, pipe))
