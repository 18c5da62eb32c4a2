"""The result of `subscribe`, which a program can await or use in `async with`."""

import functools
import inspect
from collections.abc import Callable, Coroutine, Generator
from types import CoroutineType
from typing import Any

from cluster.client.streams import Stream


class Opening[StreamT: Stream](Coroutine[Any, Any, StreamT]):
    """A coroutine that opens a stream. `async with opening` means `async with await opening`."""

    def __init__(self, coroutine: Coroutine[Any, Any, StreamT]) -> None:
        self._coroutine = coroutine

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """Satisfy `inspect.iscoroutine`, which tests for the built-in type. That type cannot be subclassed."""
        return CoroutineType

    def send(self, value: Any) -> Any:
        return self._coroutine.send(value)

    def throw(self, *exception: Any) -> Any:
        return self._coroutine.throw(*exception)

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Generator[Any, None, StreamT]:
        return self._coroutine.__await__()

    def __getattr__(self, name: str) -> object:
        return getattr(self._coroutine, name)  # AnyIO and debuggers inspect a task's `cr_frame` and `cr_running`

    async def __aenter__(self) -> StreamT:
        self._stream = await self._coroutine
        return await self._stream.__aenter__()

    async def __aexit__(self, *exception: object) -> None:
        await self._stream.__aexit__(*exception)


def opening[**P, StreamT: Stream](method: Callable[P, Coroutine[Any, Any, StreamT]]) -> Callable[P, Opening[StreamT]]:
    """Make a coroutine method return an `Opening`. It remains a coroutine function for `inspect` and for mocks."""

    def wrapper(*arguments: P.args, **keywords: P.kwargs) -> Opening[StreamT]:
        return Opening(method(*arguments, **keywords))

    inspect.markcoroutinefunction(wrapper)
    functools.update_wrapper(wrapper, method)
    return wrapper
