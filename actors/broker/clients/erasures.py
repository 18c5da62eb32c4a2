"""Passes the matched output's requests to erase devices on to the running cluster, which has state about them too.

`kittiwake pipeline erase` does this at once. If the cluster is stopped, its next start does.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator

from actors.broker.clients.admin_client import open_admin
from cluster.config import Config
from cluster.errors import KittiwakeError
from cluster.messages.erasures import ERASURES
from cluster.output.disk import Disk, LocalDisk
from cluster.output.erasures import mark_delivered, read_erasures, undelivered

RETRY_S = 10.0
START_WAIT_S = 2.0
"""How long a start waits for the delivery, before it continues in the background."""
SEARCH_S = 5.0
"""How long a start searches the output for undelivered requests, before it continues without waiting for any."""

log = logging.getLogger("kittiwake")


async def awaited_erasures(config: Config) -> list[str]:
    """Return what the start gate must wait for. The caller must then run `resume_erasures`."""
    if config.output.path is None:
        return []
    try:
        async with asyncio.timeout(SEARCH_S):
            requests = await asyncio.to_thread(lambda: undelivered(_output_of(config)))
    except KittiwakeError, OSError:
        return []  # a site must start without its output, and `resume_erasures` reports the failure
    return [ERASURES] if requests else []


async def deliver_erasures(config: Config) -> None:
    """Delete the retained messages and the rule state of newly erased devices. Raises KittiwakeError or OSError."""
    disk = await asyncio.to_thread(_output_of, config)
    if not (await asyncio.to_thread(read_erasures, disk)).requests:
        return
    admin = await asyncio.to_thread(open_admin, config)
    for name, request in (await asyncio.to_thread(undelivered, disk)).items():
        await admin._erase(request)
        await asyncio.to_thread(mark_delivered, disk, name)
    await admin._report_erasures_delivered()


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
