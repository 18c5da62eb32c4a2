"""The helpers that `test_spares.py` shares with other test modules."""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any

from actors.broker.supervision.spares import Spares
from tests.support.waiting import deadline


class Method:
    """A fake remote method that blocks until the test sets its result."""

    def __init__(self, answer: object = None) -> None:
        self.answer: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        if isinstance(answer, Exception):
            self.answer.set_exception(answer)
            self.answer.exception()  # it may be asked for or not
        elif answer is not None:
            self.answer.set_result(answer)

    def remote(self) -> asyncio.Future[object]:
        return asyncio.shield(self.answer)


class Actor:
    """A fake actor. It is warm immediately unless marked cold, and dead once given a cause of death."""

    def __init__(self, reason: str = "", *, cold: bool = False, free: bool = True) -> None:
        error = RuntimeError(reason) if reason else None
        self.free = Method(error or free)
        self.warm = Method(error or (None if cold else True))
        self.last = Method(error)


class Ray:
    """A fake Ray that creates and kills actors. `made` lists their names; concurrent ones are unordered."""

    def __init__(self) -> None:
        self.made: list[str] = []
        self.actors: dict[str, Actor] = {}
        self.cold = False
        self.reason = ""
        self.loop = asyncio.get_running_loop()
        self.killed: list[Any] = []
        self.calm = True

    def make(self, name: str) -> Any:
        async def make() -> Actor:  # futures belong to the loop's thread
            return self.actors.setdefault(name, Actor(self.reason, cold=self.cold))

        self.made.append(name)
        return asyncio.run_coroutine_threadsafe(make(), self.loop).result()

    def spares(self, count: int, life: int = 1, first: Iterable[tuple[str, Any]] = ()) -> Spares:
        return Spares(count, life, self.make, self.killed.append, lambda: self.calm, first)


async def _until(holds: Callable[[], bool]) -> None:
    async with deadline():
        while not holds():
            await asyncio.sleep(0)
