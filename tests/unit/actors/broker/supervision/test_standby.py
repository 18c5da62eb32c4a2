"""The standby process, with Ray mocked: creation, announcement, replacement when unusable, and endless retries."""

import asyncio

import pytest

from actors.broker.storage.lease import Candidate
from actors.broker.supervision import standby as module
from actors.broker.supervision.standby import NAMES, keep_local_standby
from actors.broker.supervision.succession import StandbyActors
from tests.support.conversation import conversation
from tests.unit.actors.broker.supervision.spares_support import _until


class Method:
    """A fake remote method that returns the result set by the test."""

    def __init__(self) -> None:
        self.answer: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self.asked = False

    def remote(self) -> asyncio.Future[int]:
        self.asked = True
        return self.answer


class Actor:
    """A fake actor: `stands_by` returns, and `last` blocks until the actor dies."""

    def __init__(self, pid: int | None = None) -> None:
        self.stands_by = Method()
        self.last = Method()
        if pid is not None:
            self.stands_by.answer.set_result(pid)

    def die(self) -> None:
        for method in (self.stands_by, self.last):
            if not method.answer.done():
                method.answer.set_exception(RuntimeError("the actor died"))


class Ray:
    """A fake Ray with a registry of named actors. `made` lists them in creation order."""

    def __init__(self, *to_make: Actor) -> None:
        self.known: dict[str, Actor] = {}
        self.made: list[str] = []
        self.killed: list[Actor] = []
        self.told: list[int | None] = []
        self._to_make = list(to_make)

    def find(self, name: str) -> Actor:
        if name not in self.known:
            raise ValueError(f"no actor {name}")
        return self.known[name]

    def make(self, name: str, node: str, reserves_cpu: bool) -> Actor:
        assert (node, reserves_cpu) == ("node", True)
        self.made.append(name)
        self.known[name] = self._to_make.pop(0)
        return self.known[name]

    def kill(self, actor: Actor) -> None:
        self.killed.append(actor)
        self.known.clear()

    async def keep_standby(self, own: str = NAMES[0]) -> None:
        def on_change(ready) -> None:
            self.told.append(ready[0].pid if ready else None)

        actors = StandbyActors(self.find, self.make, self.kill, list, list, lambda: True, on_change)
        await keep_local_standby(Candidate(own, "node", "host", 1), actors)


@pytest.fixture(autouse=True)
def _at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PAUSE_S", 0.0)


@conversation
async def test_two_names_stand_for_each_other() -> None:
    for own, other in (NAMES, NAMES[::-1]):
        ray = Ray(Actor(71))
        running = asyncio.create_task(ray.keep_standby(own))
        await _until(lambda: ray.told == [71])  # noqa: B023
        assert ray.made == [other]
        running.cancel()


@conversation
async def test_it_is_made_once_and_known_as_long_as_it_waits() -> None:
    ray = Ray(Actor(71))
    running = asyncio.create_task(ray.keep_standby())
    await _until(lambda: ray.told == [71])
    assert ray.made == [NAMES[1]]
    # Ray restarts the dead actor under the same name, so it is looked up instead of created.
    dead, ray.known[NAMES[1]] = ray.known[NAMES[1]], Actor(72)
    dead.die()
    await _until(lambda: ray.told == [71, None, 72])
    assert (ray.made, ray.killed) == ([NAMES[1]], [])
    running.cancel()


@conversation
async def test_it_is_not_known_before_it_waits() -> None:
    slow = Actor()
    ray = Ray(slow)
    running = asyncio.create_task(ray.keep_standby())
    await _until(lambda: slow.stands_by.asked)
    assert ray.told == []
    slow.die()  # while it loads
    ray.known[NAMES[1]] = Actor(5)
    await _until(lambda: ray.told == [5])
    running.cancel()


@conversation
async def test_one_on_another_node_is_replaced() -> None:
    elsewhere, here = Actor(0), Actor(9)
    ray = Ray(elsewhere, here)
    running = asyncio.create_task(ray.keep_standby())
    await _until(lambda: ray.told == [9])
    assert ray.killed == [elsewhere]
    assert ray.made == [NAMES[1], NAMES[1]]
    running.cancel()


@conversation
async def test_one_that_cannot_be_made_is_tried_again() -> None:
    ray = Ray()
    running = asyncio.create_task(ray.keep_standby())
    await _until(lambda: len(ray.made) > 3)
    assert not running.done()
    assert ray.told == []
    running.cancel()
