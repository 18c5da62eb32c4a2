"""The device and subscriber processes of `bench.devices`.

Each process sends None on its pipe once it is connected, and exits when it receives None.
"""

import asyncio
import gc
import time
from functools import partial
from itertools import chain
from multiprocessing.connection import Connection

import msgspec

from bench.common.process import run
from bench.devices.clients import DeviceClient

CONNECTING = 100
"""The number of devices that log in concurrently."""
TURN_S = 0.002
"""The interval at which the device process sends all readings that are due."""
LAST_S = 5.0
"""How long to wait for readings in flight after the load ends."""
VALUES = 100_000
"""The `no2` attribute of the generated readings ranges from 0 to VALUES - 1.

The subscribers' filters partition this range, so each reading matches exactly one filter.
"""
STRIDE = 61_803
"""The increment between consecutive `no2` values. The golden ratio spreads them evenly."""


class DeviceReading(msgspec.Struct, gc=False):
    """A decoded payload. `due` is the scheduled send time, which also identifies the reading."""

    due: float
    no2: int


_decode = msgspec.json.Decoder(DeviceReading).decode
_decode_list = msgspec.json.Decoder(list[DeviceReading]).decode


def reading(due_s: float, no2: int) -> bytes:
    return b'{"due": %.6f, "no2": %d, "temperature": 21.5}' % (due_s, no2)


async def connect_all(clients: list[DeviceClient], port: int) -> None:
    for begin in range(0, len(clients), CONNECTING):
        await asyncio.gather(*(client.connect(port) for client in clients[begin : begin + CONNECTING]))


async def _devices(kind: type[DeviceClient], port: int, count: int, qos: int, batch: int, pipe: Connection) -> None:
    clients = [kind(f"device-{number}", qos) for number in range(count)]
    await connect_all(clients, port)
    gc.disable()
    pipe.send(None)
    while (order := await asyncio.to_thread(pipe.recv)) is not None:
        rate, total = order
        begun_s, sent = time.monotonic(), 0
        while sent < total:
            due = min((time.monotonic() - begun_s) * rate, total)
            while batch > 1 and sent < (end := min(sent + batch, total)) <= due:
                client = clients[sent // batch % count]
                readings = (reading(begun_s + one / rate, one * STRIDE % VALUES) for one in range(sent, end))
                client.transport.write(client.publication(b"[%b]" % b",".join(readings), 0))
                sent = end
            while batch == 1 and sent < due:
                client = clients[sent % count]
                no2 = client.value(sent * STRIDE % VALUES, VALUES)
                client.transport.write(client.publication(reading(begun_s + sent / rate, no2), no2))
                sent += 1
            await asyncio.sleep(TURN_S)
        deadline = time.monotonic() + LAST_S
        while (left := sum(client.unacknowledged for client in clients)) and time.monotonic() < deadline:
            await asyncio.sleep(0.01)
        pipe.send(left)


def devices(kind: type[DeviceClient], port: int, count: int, qos: int, pipe: Connection, *, batch: int = 1) -> None:
    """Run the process that simulates the publishing devices, controlled through `pipe`.

    For each (rate, count) that it receives, it publishes that many readings and replies with the number left
    unacknowledged. With a `batch` above 1, each message is a JSON list of that many readings.
    """
    run(_devices(kind, port, count, qos, batch, pipe))


class DeviceTally:
    """The latency of each received reading in seconds, and the count of duplicated or misrouted readings."""

    def __init__(self, *, is_filtered: bool) -> None:
        self._is_filtered = is_filtered
        self.delays: dict[float, float] = {}
        self.wrong = 0

    def take(self, wanted: range, payloads: list[bytes]) -> None:
        """Record the payloads received by a subscriber whose filter is the range `wanted`."""
        now_s = time.monotonic()
        is_batched = payloads[0].startswith(b"[")
        for reading in chain.from_iterable(map(_decode_list, payloads)) if is_batched else map(_decode, payloads):
            if reading.no2 in wanted:
                self.wrong += reading.due in self.delays
                self.delays[reading.due] = now_s - reading.due
            elif self._is_filtered:
                self.wrong += 1


async def _subscribers(kind: type[DeviceClient], port: int, filters: int, pipe: Connection) -> None:
    tally = DeviceTally(is_filtered=kind.FILTERS)
    count = max(filters, 1)

    async def subscribe(number: int) -> None:
        wanted = range(VALUES * number // count, VALUES * (number + 1) // count)
        client = kind(f"subscriber-{number}", take=partial(tally.take, wanted))
        await client.connect(port)
        tested, offset = kind.TESTED
        condition = f"{tested} >= {wanted.start - offset} and {tested} < {wanted.stop - offset}"
        await client.request(client.subscription(condition if filters else ""))

    for begin in range(0, count, CONNECTING):
        await asyncio.gather(*map(subscribe, range(begin, min(begin + CONNECTING, count))))
    gc.disable()
    pipe.send(None)
    while (expected := await asyncio.to_thread(pipe.recv)) is not None:
        deadline = time.monotonic() + LAST_S
        while len(tally.delays) < expected and time.monotonic() < deadline:
            await asyncio.sleep(0.01)
        pipe.send((sorted(tally.delays.values()), tally.wrong))
        tally.delays, tally.wrong = {}, 0


def subscribers(kind: type[DeviceClient], port: int, filters: int, pipe: Connection) -> None:
    """Run the process that simulates the subscribers, controlled through `pipe`.

    It receives the number of deliveries to wait for, and replies with the sorted latencies and the error count.
    """
    run(_subscribers(kind, port, filters, pipe))
