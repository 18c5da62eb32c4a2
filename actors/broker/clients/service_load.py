"""Reports the CPU use of a process that does not scale to the coordinator, for `top`, the console and Prometheus."""

import asyncio
import contextlib
import time
from collections.abc import Iterator

from actors.broker.clients.admin_client import open_admin
from cluster.admin import Admin
from cluster.config import Config
from cluster.errors import KittiwakeError

REPORT_S = 5.0


@contextlib.contextmanager
def reporting_load(config: Config, name: str) -> Iterator[None]:
    """Report this process's load under `name` within the block. An event loop must be running."""
    task = asyncio.create_task(_report(config, name))
    try:
        yield
    finally:
        task.cancel()


async def _report(config: Config, name: str) -> None:
    admin: Admin | None = None
    while True:
        begun_s, used_s = time.monotonic(), time.process_time()
        await asyncio.sleep(REPORT_S)
        load = (time.process_time() - used_s) / (time.monotonic() - begun_s)
        try:
            admin = admin or await asyncio.to_thread(open_admin, config)
            await admin._report_load(name, load)
        except KittiwakeError:
            admin = None  # a restarted cluster has another address and secret
