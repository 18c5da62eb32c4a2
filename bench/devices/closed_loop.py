"""A closed-loop load generator, which keeps only one message in flight.

It publishes the next message once the previous one is acknowledged and has reached every subscriber. A broker can
therefore never combine two messages into one batch, however slow the broker is.
"""

import asyncio
import gc
import time
from functools import partial
from multiprocessing.connection import Connection

from bench.common.process import run
from bench.devices.clients import DeviceClient
from bench.devices.load import LAST_S, connect_all, reading
from bench.devices.measuring import Observed


class ClosedLoop:
    """One publisher and its subscribers. Each subscriber must receive exactly the current payload, once."""

    def __init__(self, kind: type[DeviceClient], subscribers: int, pause_s: float = 0) -> None:
        self._pause_s = pause_s
        self.publisher = kind("device-0")
        self.publisher.on_acknowledged = self._check_complete
        self.subscribers = [kind(f"subscriber-{n}", take=partial(self._received, n)) for n in range(subscribers)]
        self._payload = b""
        self._sent_s = 0.0
        self._awaited: set[int] = set()
        self._complete = asyncio.Event()
        self._latencies_s: list[float] = []
        self._wrong = 0

    def _received(self, subscriber: int, payloads: list[bytes]) -> None:
        for payload in payloads:
            if payload == self._payload and subscriber in self._awaited:
                self._awaited.remove(subscriber)
                self._latencies_s.append(time.monotonic() - self._sent_s)
            else:
                self._wrong += 1
        self._check_complete()

    def _check_complete(self) -> None:
        if not self._awaited and not self.publisher.unacknowledged:
            self._complete.set()

    async def run_for(self, seconds: float) -> Observed:
        """Publish for this long, or until a message has not arrived within LAST_S."""
        self._latencies_s, self._wrong = [], 0
        sent, end_s = 0, time.monotonic() + seconds
        while not sent or time.monotonic() < end_s:
            sent += 1
            self._sent_s = time.monotonic()
            self._payload, self._awaited = reading(self._sent_s, sent), set(range(len(self.subscribers)))
            self._complete.clear()
            self.publisher.transport.write(self.publisher.publication(self._payload, sent))
            try:
                async with asyncio.timeout(LAST_S):
                    await self._complete.wait()
            except TimeoutError:
                break
            if self._pause_s:
                await asyncio.sleep(self._pause_s)
        expected = sent * len(self.subscribers)
        return Observed(sent, expected, sorted(self._latencies_s), self._wrong, self.publisher.unacknowledged)


async def _closed_loop(kind: type[DeviceClient], port: int, subscribers: int, pause_s: float, pipe: Connection) -> None:
    clients = ClosedLoop(kind, subscribers, pause_s)
    await connect_all([clients.publisher, *clients.subscribers], port)
    await asyncio.gather(*(client.request(client.subscription("")) for client in clients.subscribers))
    gc.disable()
    pipe.send(None)
    while (seconds := await asyncio.to_thread(pipe.recv)) is not None:
        pipe.send(await clients.run_for(seconds))


def closed_loop(kind: type[DeviceClient], port: int, subscribers: int, pause_s: float, pipe: Connection) -> None:
    """Run the closed-loop load generator, controlled through `pipe`.

    It sends None once connected. For each duration that it receives, it publishes that long and replies with an
    `Observed`. It exits on None. It waits `pause_s` between two messages.
    """
    run(_closed_loop(kind, port, subscribers, pause_s, pipe))
