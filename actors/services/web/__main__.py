"""Entry point of the process that `child.py` starts: `python -m actors.services.web DESCRIPTOR`, with JSON on stdin."""

import asyncio
import os
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from actors.broker.process.child_process import exit_if_hung, ignore_terminal_signals, open_stdin
from actors.broker.process.priority import give_way


async def _serve(listener: socket.socket) -> None:
    import msgspec

    from actors.broker.clients.service_load import reporting_load
    from actors.broker.clients.service_login import local_client
    from actors.services.web.server import serve_for_ever
    from actors.services.web.site import Site
    from cluster.config import Config

    stdin = await open_stdin()
    first = await stdin.readline()
    if not first:
        return
    # Niceness alone lets a query finish its time slice while a notification waits. The loop's own thread does not give
    # way: its steps are short, and it carries the publications of the HTTP API.
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(initializer=give_way))
    config = msgspec.json.decode(first, type=Config)
    site = Site(config, partial(local_client, config), is_main=True)
    async with asyncio.TaskGroup() as tasks:
        running = [tasks.create_task(serve_for_ever(site, listener)), tasks.create_task(exit_if_hung())]
        with reporting_load(config, "web"):
            async for line in stdin:
                site.demo = msgspec.json.decode(line)
        for task in running:
            task.cancel()


def main() -> None:
    """Serve the page until stdin closes."""
    ignore_terminal_signals()  # before the slow imports
    # pyarrow's own allocator keeps a heap for each thread that has read the output: 60 MB more within minutes.
    os.environ.setdefault("ARROW_DEFAULT_MEMORY_POOL", "system")
    import uvloop

    uvloop.run(_serve(socket.socket(fileno=int(sys.argv[1]))))


if __name__ == "__main__":
    main()
