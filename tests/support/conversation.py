"""Run coroutine tests, each with a timeout and its own event loop."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable, Coroutine
from typing import Any

from tests.support.waiting import deadline


def conversation(work: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Decorate a coroutine test, which may take fixtures, to run on its own event loop."""

    @functools.wraps(work)
    def test(**fixtures: Any) -> None:
        async def bounded() -> None:
            async with deadline(steps=2):
                await work(**fixtures)

        asyncio.run(bounded())

    return test
