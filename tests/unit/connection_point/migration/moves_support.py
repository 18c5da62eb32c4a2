"""The helpers that the tests of moves share."""

import asyncio

import pytest


async def read(stream):
    """Return the numbers that arrive within ten seconds."""
    numbers = []
    with pytest.raises(TimeoutError):  # noqa: PT012  the loop ends only by the timeout
        async with asyncio.timeout(10):
            async for one in stream:
                numbers.append(one.attributes["n"])
    return numbers


async def send(publisher, n):
    """Publish without waiting for the acknowledgement, and let the publication travel as far as it can."""
    await publisher.publish({"n": n}, ack="none")
    await asyncio.sleep(0.2)
