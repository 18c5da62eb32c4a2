"""Serves the scripted connection point on a loopback port."""

import asyncio
import contextlib
import threading
from collections.abc import Callable, Iterator
from typing import Any

from cluster.wire import frames
from cluster.wire.codec import FrameReader, decode_client_frame
from cluster.wire.frames import Welcome
from tests.support.clients.scripted_broker import Behaviour, Broker


class Server:
    """A broker in a thread of its own."""

    def __init__(self, behaviour: Behaviour | None = None) -> None:
        self.broker = Broker(behaviour)
        self.loop = asyncio.new_event_loop()
        self.thread = threading.Thread(target=self.loop.run_forever)
        self.thread.start()
        self.server, self.port = self.run(self.broker.listen())
        self.url = f"kittiwake://127.0.0.1:{self.port}"

    def run(self, coroutine: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop).result(10)

    def call(self, function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        async def called() -> Any:
            return function(*arguments, **options)

        return self.run(called())

    def until(self, condition: Callable[[], Any]) -> None:
        self.run(self.broker.until(condition))

    def stop(self) -> None:
        async def stopped() -> None:
            self.server.close()
            for link in self.broker.links:
                link.cut()
            await self.broker.settle()

        self.run(stopped())
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join()
        self.loop.close()


@contextlib.contextmanager
def serving(behaviour: Behaviour | None = None) -> Iterator[Server]:
    server = Server(behaviour)
    try:
        yield server
    finally:
        server.stop()


QUICK: dict[str, Any] = {"backoff_s": (0.0, 0.0)}


def greeted(broker: Broker) -> bool:
    """Return whether the newest connection has sent a Hello."""
    return bool(broker.links and broker.link.of(frames.Hello))


WELCOME_BACK = Welcome(
    frames.VERSION, 1, 1000, 100, 10_000, 4096, 256, 1000, 10, resumed=True, held=bytes(4) + b"\1\0\0\0", listed=2
)


def decoded(output: list[bytes]) -> list[Any]:
    return [decode_client_frame(body) for body in FrameReader(1 << 24).feed(b"".join(output))]
