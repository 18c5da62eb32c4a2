"""Entry point of the web process that `child.py` starts: `python -m actors.web DESCRIPTOR`, with JSON on stdin."""

from __future__ import annotations

import asyncio
import faulthandler
import signal
import socket
import sys
from functools import partial

HUNG_S = 60.0
"""If the event loop is blocked for this long, the process prints a traceback and exits, so that it is restarted."""


async def _serve(listener: socket.socket) -> None:
    import msgspec

    from actors.web.connecting import local_client
    from actors.web.server import serve_for_ever
    from actors.web.site import Site
    from cluster.config import CONFIG_BYTES, Config

    stdin = asyncio.StreamReader(limit=2 * CONFIG_BYTES)
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(stdin), sys.stdin)
    first = await stdin.readline()
    if not first:
        return
    config = msgspec.json.decode(first, type=Config)
    site = Site(config, partial(local_client, config))
    async with asyncio.TaskGroup() as tasks:
        running = [tasks.create_task(serve_for_ever(site, listener)), tasks.create_task(_end_if_hung())]
        async for line in stdin:
            site.demo = msgspec.json.decode(line)
        for task in running:
            task.cancel()


async def _end_if_hung() -> None:
    while True:
        faulthandler.dump_traceback_later(HUNG_S, exit=True)
        await asyncio.sleep(HUNG_S / 10)


def main() -> None:
    """Serve the page until stdin closes."""
    # The parent also gets Ctrl-C and then closes stdin. Ignore the signal before the slow imports.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    import uvloop

    uvloop.run(_serve(socket.socket(fileno=int(sys.argv[1]))))


if __name__ == "__main__":
    main()
