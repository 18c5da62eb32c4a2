"""Publishes from an iterator, at the pace of its timestamps if asked, and continues after rejected publications."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterator

from cluster.client import Acknowledge, Client
from cluster.errors import RejectedError
from cluster.readings.source import Publication

Refused = Callable[[RejectedError], None]

DEMO_SPEED = 3600.0
"""The default speed of generated readings: an hour per second."""


async def publish_all(
    client: Client,
    publications: Iterator[Publication] | AsyncIterator[Publication],
    ack: Acknowledge,
    refused: Refused,
    valid_for: float = 0,
) -> None:
    """Publish until the iterator is exhausted.

    Args:
        refused: Called for each publication that the client rejects before sending it (the last one yielded), and once
            for all publications that the cluster rejects. `client.rejected` counts the latter.
        valid_for: Time to live in seconds, as for `Client.publish`.
    """
    while True:
        try:
            await client.publish_many(publications, ack=ack, valid_for=valid_for)
        except RejectedError as error:
            refused(error)
            if error.sequence is None:
                continue  # rejected before it was sent; continue with the next publication
        return


async def paced(
    publications: Iterator[Publication], factor: float, time_of: Callable[[Publication], float | None]
) -> AsyncIterator[Publication]:
    """Yield publications paced by their timestamps, at `factor` times real time. Late ones are not skipped.

    Args:
        time_of: Returns a reading's time in seconds. A reading with no time, or an earlier one, is due immediately.
    """
    began: float | None = None
    first = 0.0
    for publication in publications:
        at = time_of(publication)
        if at is not None:
            if began is None:
                began, first = time.monotonic(), at
            wait = began + (at - first) / factor - time.monotonic()
            if wait > 0:
                await asyncio.sleep(wait)
        yield publication
