"""Passes the matched output's requests to erase devices on to the running cluster, which has state about them too.

`kittiwake pipeline erase` does this at once. A stopped cluster applies its own copy of the requests when it starts
(`storage/pending_erasures.py`). The delivery after that start then only records in the output that they are done.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator

from actors.broker.clients.admin_client import open_admin
from actors.broker.storage.pending_erasures import read_pending_erasures, write_pending_erasures
from cluster.config import Config
from cluster.errors import KittiwakeError
from cluster.output.disk import Disk, LocalDisk
from cluster.output.erasures import mark_delivered, undelivered

RETRY_S = 10.0
START_WAIT_S = 2.0
"""How long a start waits for the delivery, before it continues in the background."""

log = logging.getLogger("kittiwake")


def copy_undelivered(config: Config, disk: Disk) -> None:
    """Bring the cluster's own copy of the undelivered requests up to date. Blocking. Raises as `deliver_erasures`."""
    copied = read_pending_erasures(config)
    while (requests := undelivered(disk)) != copied:  # this write may have replaced a concurrent command's newer one
        write_pending_erasures(config, requests)
        copied = requests


async def deliver_erasures(config: Config) -> None:
    """Delete the retained messages and the rule state of newly erased devices. Raises KittiwakeError or OSError."""
    disk = await asyncio.to_thread(_output_of, config)
    if requests := await asyncio.to_thread(undelivered, disk):
        admin = await asyncio.to_thread(open_admin, config)
        for name, request in requests.items():
            await admin._erase(name, request)
            await asyncio.to_thread(mark_delivered, disk, name)
    await asyncio.to_thread(copy_undelivered, config, disk)  # an earlier delivery may have stopped before this step


async def resume_erasures(config: Config) -> None:
    """Repeat `deliver_erasures` until it succeeds."""
    reported = ""
    while config.output.path is not None:
        try:
            await deliver_erasures(config)
            return
        except (KittiwakeError, OSError) as error:
            if reported != (reported := str(error)):
                log.warning("the retained messages of erased devices, if any, are not deleted yet: %s", error)
        await asyncio.sleep(RETRY_S)


@contextlib.asynccontextmanager
async def resuming_erasures(config: Config) -> AsyncIterator[None]:
    task = asyncio.create_task(resume_erasures(config))
    try:
        await asyncio.wait([task], timeout=START_WAIT_S)
        yield
    finally:
        task.cancel()


def _output_of(config: Config) -> Disk:
    if config.output_folder is not None:
        return LocalDisk(config.output_folder)
    from actors.broker.storage.output_storage import output_places  # needs pyarrow

    return output_places(config)[0]
