"""Publishes from an iterator, and continues after rejected publications."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from typing import TYPE_CHECKING

from cluster.client import Acknowledge
from cluster.errors import RejectedError
from cluster.readings.source import Publication

if TYPE_CHECKING:
    from cluster.client import Client

Refused = Callable[[RejectedError], None]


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
