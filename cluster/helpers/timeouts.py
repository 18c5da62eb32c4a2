"""A timeout that also works during the cleanup of a cancelled task."""

import asyncio
import contextlib
from collections.abc import AsyncIterator


@contextlib.asynccontextmanager
async def time_limit(seconds: float | None) -> AsyncIterator[None]:
    """Raise TimeoutError after `seconds`. Before 3.11.3, `asyncio.timeout` fails to do so in a cancelled task."""
    task = asyncio.current_task()
    assert task is not None
    cancellations, limit = task.cancelling(), asyncio.timeout(seconds)
    try:
        async with limit:
            yield
    except asyncio.CancelledError as error:
        if limit.expired() and task.cancelling() <= cancellations:
            raise TimeoutError from error
        raise
