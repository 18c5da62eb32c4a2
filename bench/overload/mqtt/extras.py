"""Further subscribers of all readings, which are outside the ledger: real clients, and slow ones."""

import asyncio
import contextlib
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator

from bench.common.brokers import THIS_CHECKOUT
from bench.overload.mqtt.case import Case
from bench.overload.mqtt.network import Address, Network
from bench.overload.mqtt.subscribers import EVERYTHING, Subscriber

REAL = ("mosquitto_sub", "mosquitto_sub5", "paho")
SLOW = ("window-1", "stalled", "distant")
NAME = "extra"
ROUND_TRIP_S = 0.05
FIRST_MESSAGE_S = 30.0
IDLE_S = 5.0
"""Maximum duration of the measurement on an idle broker."""
LINE_BYTES = 2


class StalledSubscriber(Subscriber):
    """Stops reading once it has subscribed, and goes on pinging."""

    def on_data(self, data: bytes) -> None:
        super().on_data(data)
        if self.is_subscribed:
            self.network.epoll.unregister(self.socket.tcp)


class DistantSubscriber(Subscriber):
    """Delays its acknowledgements, as a long round trip does."""

    def acknowledge(self, packets: bytes) -> None:
        connection = self.socket

        def send() -> None:
            if self.is_online and self.socket is connection:
                self.send(packets)

        self.network.later(ROUND_TRIP_S, send)


class SlowExtra(Network):
    """The process of one of the SLOW subscribers, which is absent until `join`."""

    def __init__(self, address: Address, case: Case) -> None:
        super().__init__(address)
        kinds = {"window-1": (Subscriber, 1), "stalled": (StalledSubscriber, 1000), "distant": (DistantSubscriber, 100)}
        kind, window = kinds[str(case.extra)]
        self._subscriber = kind(self, NAME, EVERYTHING, window)

    def is_ready(self) -> bool:
        return True

    def join(self) -> None:
        self._subscriber.connect()

    def count(self) -> int | None:
        """Return the number of messages received, or None before the subscription is confirmed."""
        return self._subscriber.count if self._subscriber.is_subscribed else None


def command_of(kind: str, address: Address) -> list[str]:
    """Return the command of one of the REAL subscribers."""
    port, authority = str(address.port), [address.authority] if address.authority else []
    if kind == "paho":
        program = "import sys; from bench.overload.mqtt.paho_subscriber import main; main(*sys.argv[1:])"
        return [sys.executable, "-c", program, NAME, EVERYTHING, port, *authority]
    host = ["-h", "localhost", "--cafile", *authority] if authority else ["-h", "127.0.0.1"]
    version = "mqttv5" if kind == "mosquitto_sub5" else "mqttv311"
    return [
        "mosquitto_sub",
        *host,
        "-p",
        port,
        "-V",
        version,
        "-i",
        NAME,
        "-c",
        "-q",
        "1",
        "-t",
        EVERYTHING,
        "-F",
        "%q",
    ]


@contextlib.contextmanager
def real_subscriber(kind: str, address: Address) -> Iterator[Callable[[], int]]:
    """Run one of the REAL subscribers, and yield a function that returns how many messages it has received."""
    with (
        tempfile.TemporaryFile() as output,
        subprocess.Popen(command_of(kind, address), stdout=output, cwd=THIS_CHECKOUT) as process,
    ):
        try:
            yield lambda: os.fstat(output.fileno()).st_size // LINE_BYTES
        finally:
            process.kill()


async def first_message(count: Callable[[], int]) -> None:
    """Wait until a real subscriber has received a message. Raises TimeoutError."""
    async with asyncio.timeout(FIRST_MESSAGE_S):
        while not count():
            await asyncio.sleep(0.005)


async def idle_rate(kind: str, address: Address, queued: int) -> float:
    """Return the rate at which a real subscriber drains a queue of at least `queued` messages."""
    with real_subscriber(kind, address) as count:
        await first_message(count)
        before, began = count(), time.monotonic()
        while count() < queued and time.monotonic() < began + IDLE_S:
            await asyncio.sleep(0.01)
        return (count() - before) / (time.monotonic() - began)
