"""Counts the changes that the Alarms screen makes, and limits how long it waits for the cluster."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from actors.services.web.console.access import Unavailable

ANSWER_S = 20.0


class Changes:
    def __init__(self) -> None:
        self.count = 0
        """Part of the keys of cached answers, so that a change outdates those of all users."""

    @contextlib.asynccontextmanager
    async def applying(self) -> AsyncIterator[None]:
        try:
            async with answer_in_time("; the change may still take effect"):
                yield
        finally:
            self.count += 1


@contextlib.asynccontextmanager
async def answer_in_time(consequence: str = "") -> AsyncIterator[None]:
    """Limit the time of a request, because a client waits for as long as the cluster is down."""
    try:
        async with asyncio.timeout(ANSWER_S):
            yield
    except TimeoutError as error:
        raise Unavailable(f"the cluster has not answered within {ANSWER_S:g} s{consequence}") from error
