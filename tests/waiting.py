"""Waits for a condition or for notifications, and raises TimeoutError instead of hanging."""

import asyncio

PATIENCE_S = 30


async def until(condition):
    async with asyncio.timeout(PATIENCE_S):
        while not condition():
            await asyncio.sleep(0.001)


async def take(stream, count):
    async with asyncio.timeout(PATIENCE_S):
        return [await anext(stream) for _ in range(count)]
