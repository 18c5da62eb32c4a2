"""Serves an in-process cluster on a TCP port, for tests that run programs and commands as subprocesses.

`python -m tests.support.brokers.served` prints its address, drops all connections on SIGUSR1, and exits when stdin is
closed.
"""

import asyncio
import signal
import sys

from cluster.testing import LocalCluster


class _Way(asyncio.Protocol):
    """One side of a proxied connection; forwards received bytes to the other side."""

    def __init__(self) -> None:
        self.transport: asyncio.Transport | None = None
        self.other: _Way

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport  # type: ignore[assignment]  # a stream's

    def data_received(self, data: bytes) -> None:
        if self.other.transport is not None:
            self.other.transport.write(data)

    def connection_lost(self, exception: Exception | None) -> None:
        if self.other.transport is not None:
            self.other.transport.close()


async def main() -> None:
    """Serve until stdin ends."""
    loop = asyncio.get_running_loop()
    sockets: list[_Way] = []
    async with LocalCluster() as cluster:

        class Socket(_Way):
            def connection_made(self, transport: asyncio.BaseTransport) -> None:
                super().connection_made(transport)
                sockets.append(self)
                self.other = _Way()
                self.other.other = self
                cluster._open(min(cluster._assembly.serving), self.other)

        def cut() -> None:
            for one in sockets:
                if one.transport is not None:
                    one.transport.abort()
            sockets.clear()

        loop.add_signal_handler(signal.SIGUSR1, cut)
        server = await loop.create_server(Socket, "127.0.0.1", 0)
        print(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", flush=True)
        await asyncio.to_thread(sys.stdin.read)
        server.close()


if __name__ == "__main__":
    asyncio.run(main())
