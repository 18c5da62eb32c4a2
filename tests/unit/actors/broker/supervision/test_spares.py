"""The pool of warm spare processes, with Ray mocked: its size, refills, and adoption by a new coordinator."""

import asyncio
from unittest.mock import patch

import pytest

from actors.broker.supervision import spares as module
from tests.support.conversation import conversation
from tests.unit.actors.broker.supervision.spares_support import Actor, Ray, _until


@pytest.fixture(autouse=True)
def _at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "REFILL_S", 0.0)


@conversation
async def test_one_that_is_taken_is_made_up_for() -> None:
    ray = Ray()
    spares = ray.spares(2)
    assert spares.take() is None
    spares.begin()
    await _until(lambda: len(spares._spares) == 2)
    taken = spares.take()
    assert taken is not None
    assert taken == (taken[0], ray.actors[taken[0]])
    assert len(spares._spares) == 1
    await _until(lambda: len(spares._spares) == 2)
    assert sorted(ray.made) == ["spare-1-1", "spare-1-2", "spare-1-3"]
    await spares.close()
    assert len(ray.killed) == 2, "the one that was taken is a slice"


@conversation
async def test_one_is_made_up_for_when_what_it_was_taken_for_is_over() -> None:
    ray = Ray()
    spares = ray.spares(1)
    spares.begin()
    await _until(lambda: len(spares._spares) == 1)
    ray.calm = False
    spares.take()
    for _ in range(50):
        await asyncio.sleep(0)
    assert ray.made == ["spare-1-1"]
    ray.calm = True
    await _until(lambda: len(spares._spares) == 1)
    ray.calm = False
    with patch.object(module, "CALM_S", 0.0):
        spares.take()
    await _until(lambda: len(spares._spares) == 1)
    await spares.close()


@conversation
async def test_the_next_incarnation_adopts_warm_spares_and_stops_the_rest() -> None:
    ray = Ray()
    warm, dead, another, superfluous = Actor(), Actor("it is dead"), Actor(), Actor()
    used = Actor(free=False)
    found = [("spare-4-1", warm), ("spare-4-2", dead), ("spare-4-3", used), ("spare-4-7", another), ("9", superfluous)]
    spares = ray.spares(4, life=5)
    spares.begin(found)
    await _until(lambda: len(ray.killed) == 3 and len(spares._spares) == 4)
    assert {id(actor) for actor in ray.killed} == {id(superfluous), id(dead), id(used)}
    assert sorted(ray.made) == ["spare-5-1", "spare-5-2"]
    assert [spares.take(), spares.take()] == [("spare-4-1", warm), ("spare-4-7", another)]
    await _until(lambda: len(spares._spares) == 4)
    assert sorted(ray.made) == ["spare-5-1", "spare-5-2", "spare-5-3", "spare-5-4"]
    await spares.close()


@conversation
async def test_inherited_spares_are_stopped_if_none_are_configured() -> None:
    ray = Ray()
    spares = ray.spares(0)
    former = Actor()
    spares.begin([("spare-4-1", former)])
    await _until(lambda: bool(ray.killed))
    assert (ray.killed, ray.made, len(spares._spares)) == ([former], [], 0)
    await spares.close()


@conversation
async def test_an_inherited_warm_spare_is_available_without_waiting_for_those_that_load() -> None:
    ray = Ray()
    loading, warm = Actor(cold=True), Actor()
    spares = ray.spares(2, life=5)
    spares.begin([("spare-4-1", loading), ("spare-4-2", warm)])
    await _until(lambda: len(spares._spares) == 2)
    await asyncio.sleep(0)
    assert spares.take() == ("spare-4-2", warm), "the warm one first"
    assert spares.take() == ("spare-4-1", loading), "then one that is under way"
    assert spares.take() is None
    await spares.close()


@conversation
async def test_so_many_are_started_at_once_and_no_more() -> None:
    ray = Ray()
    ray.cold = True
    spares = ray.spares(5)
    spares.begin()
    await _until(lambda: len(spares._spares) == module.AT_ONCE)
    for count in range(3, 6):
        ray.actors[f"spare-1-{count - 2}"].warm.answer.set_result(True)
        await _until(lambda: len(spares._spares) == count)  # noqa: B023
        await asyncio.sleep(0)
        assert len(ray.made) == count
    await spares.close()


@conversation
async def test_one_that_dies_while_it_waits_is_made_up_for() -> None:
    ray = Ray()
    spares = ray.spares(1)
    spares.begin()
    await _until(lambda: len(spares._spares) == 1)
    ray.actors["spare-1-1"].last.answer.set_exception(RuntimeError("killed"))
    await _until(lambda: ray.made == ["spare-1-1", "spare-1-2"] and len(spares._spares) == 1)
    taken = spares.take()
    assert taken == ("spare-1-2", ray.actors["spare-1-2"])
    ray.actors["spare-1-2"].last.answer.set_exception(RuntimeError("it is a slice that dies: others see to that"))
    await _until(lambda: len(spares._spares) == 1)
    await asyncio.sleep(0)
    assert ray.made == ["spare-1-1", "spare-1-2", "spare-1-3"]
    await spares.close()


@conversation
async def test_one_that_does_not_start_is_tried_again_later() -> None:
    ray = Ray()
    ray.reason = "it cannot be warmed"
    spares = ray.spares(1)
    spares.begin()
    await _until(lambda: bool(ray.actors) and not len(spares._spares) and bool(spares._timers))
    assert ray.made == ["spare-1-1"], "not at once"
    await spares.close()


@conversation
async def test_those_made_for_the_first_slices_are_taken_first_and_ended_if_there_are_too_many() -> None:
    ray = Ray()
    made = [(f"spare-ab-{number}", Actor(cold=True)) for number in range(3)]
    spares = ray.spares(0, first=made)
    assert [spares.take(), spares.take()] == made[:2]
    spares.begin()
    assert spares.take() is None
    await _until(lambda: ray.killed == [made[2][1]])
    await spares.close()
    assert len(ray.killed) == 1, "the others are slices"


@conversation
async def test_one_too_many_for_the_first_slices_is_a_spare_where_some_are_wanted() -> None:
    ray = Ray()
    made = [("spare-ab-0", Actor()), ("spare-ab-1", Actor())]
    spares = ray.spares(1, first=made)
    assert spares.take() == made[0]
    spares.begin()
    await _until(lambda: len(spares._spares) == 1)
    assert spares.take() == made[1]
    await spares.close()


@conversation
async def test_one_that_cannot_be_reached_is_ended_as_another_takes_its_place() -> None:
    ray = Ray()
    spares = ray.spares(1)
    spares.begin()
    await _until(lambda: len(spares._spares) == 1)
    away = ray.actors["spare-1-1"]
    away.last.answer.set_exception(RuntimeError("The actor is temporarily unavailable"))
    await _until(lambda: ray.made == ["spare-1-1", "spare-1-2"] and len(spares._spares) == 1 and bool(ray.killed))
    assert ray.killed == [away]
    await spares.close()


@conversation
async def test_closing_kills_a_spare_whose_thread_has_finished_but_not_yet_reported() -> None:
    actor, killed, is_made = Actor(), [], asyncio.Event()

    async def in_thread(work, *arguments):
        work(*arguments)
        if not killed:
            is_made.set()
            await asyncio.Future()

    with patch.object(module, "in_own_thread", in_thread):
        spares = module.Spares(1, 1, lambda _: actor, killed.append, lambda: True)
        spares.begin()
        await is_made.wait()
        await spares.close()
    assert killed == [actor]


@conversation
async def test_the_spares_of_expected_workers_start_together_and_are_not_replaced_once_taken() -> None:
    ray = Ray()
    ray.cold = True
    spares = ray.spares(0)
    spares.begin()
    spares.expect(0)
    assert not spares._pending
    spares.expect(7)
    await _until(lambda: len(spares._spares) == 7)
    ray.calm = False
    assert all(spares.take() for _ in range(7))
    spares.expect(7)
    ray.calm = True
    for _ in range(50):
        spares.expect(0)
        await asyncio.sleep(0)
    assert (len(ray.made), spares._pending, ray.killed) == (7, 0, [])
    await spares.close()


@conversation
async def test_each_extra_spare_ends_when_it_has_not_been_expected_for_a_while() -> None:
    ray, loop = Ray(), asyncio.get_running_loop()
    spares = ray.spares(1)
    spares.begin()
    start = loop.time()

    def expect(workers: int, holds: float) -> int:
        with patch.object(loop, "time", lambda: start + holds * module.HOLD_S):
            spares.expect(workers)
        return spares.warm

    expect(4, 0)
    await _until(lambda: spares.warm == 4)
    assert spares.extra == 3
    assert [expect(2, 0.9), expect(0, 1.1), expect(0, 1.8), expect(0, 2)] == [4, 2, 2, 1]
    await _until(lambda: len(ray.killed) == 3)
    assert (len(ray.made), spares.extra) == (4, 0)
    await spares.close()


@conversation
async def test_a_lasting_expectation_does_not_hurry_the_retry_of_a_failed_start() -> None:
    ray = Ray()
    spares, ray.reason = ray.spares(0), "it cannot be warmed"
    spares.expect(1)
    await _until(lambda: bool(ray.killed))
    spares.expect(1)
    assert not spares._pending
    await spares.close()
