"""Checks the outbox's order, counts and limits against a list-based model. The `block` policy must lose nothing."""

import random
from typing import Any

import msgpack
import msgspec
import pytest

from cluster.connection_point.queue import match_index, outbox
from cluster.connection_point.queue.drops import Drops
from cluster.connection_point.queue.outbox import REASONS, MemoryQueue, Position
from cluster.language.queue_policy import Policy
from cluster.wire.columns import MASK_PAGE, UINT32, pack
from tests.properties.outbox_support import POLICIES, Item, Model, chunk_of, items_of


def play(seed: int, policies: dict[int, Policy], *, closing: bool = False, steps: int = 100) -> Model:
    """Run an outbox and its model side by side."""
    rng = random.Random(seed)
    numbers = list(policies)
    model = Model(rng, policies)
    for _ in range(steps):
        step = rng.random()
        if step < 0.45:
            model.push(numbers)
        elif step < 0.6:
            model.take()
        elif step < 0.75:
            if rng.random() < 0.7:
                model.take()
            model.settle()
        elif step < 0.95 or not closing:
            model.consume()
        elif len(numbers) > 1:
            model.settle()
            model.close(numbers.pop(rng.randrange(len(numbers))))
        if rng.random() < 0.2:
            model.tell()
        model.check()
    if not model.overflowed:
        model.run_dry()
    return model


def total(models: list[Model], reason: str) -> int:
    return sum(len(model.dropped[reason]) for model in models)


@pytest.mark.full
@pytest.mark.parametrize("block", range(4))
def test_any_policies(block: int) -> None:
    models = []
    for seed in range(5000 + 15 * block, 5015 + 15 * block):
        rng = random.Random(seed)
        numbers = rng.sample([*range(64), *range(190, 200)], rng.randint(1, 6))
        kinds = rng.sample(POLICIES, rng.randint(1, len(POLICIES)))
        models.append(play(seed, {number: rng.choice(kinds) for number in numbers}, closing=True))
    assert all(total(models, reason) for reason in REASONS), "the draw misses a way to drop"
    assert any(model.overflowed for model in models)


@pytest.mark.parametrize("seed", range(30))
def test_closing_subscriptions_of_an_indexed_queue(seed: int, monkeypatch) -> None:
    monkeypatch.setattr(outbox, "INDEXED_FROM", 1)
    monkeypatch.setattr(match_index, "PRUNED_MIN", 2)
    rng = random.Random(seed)
    kinds = rng.sample(POLICIES, rng.randint(1, 2))
    play(seed, {number: rng.choice(kinds) for number in range(6)}, closing=True)


PAGES = (64, MASK_PAGE, 2 * MASK_PAGE)
"""The capacities of the subscription mask as it grows."""


@pytest.mark.full(after=15)
@pytest.mark.parametrize("seed", range(60))
def test_any_numbers(seed: int) -> None:
    """Use subscription numbers around the mask's capacity. The `block` policy needs no mask."""
    rng = random.Random(seed)
    page = PAGES[seed % len(PAGES)]
    lossy = rng.sample([0, 1, page - 2, page - 1], rng.randint(1, 3))
    policies = {number: rng.choice(POLICIES[1:]) for number in lossy}
    policies |= dict.fromkeys(rng.sample([page, page + 1, 3 * page], rng.randint(1, 2)), POLICIES[0])
    play(seed, policies, closing=True, steps=60)


@pytest.mark.full(after=2)
@pytest.mark.parametrize("seed", range(15))
def test_block_loses_nothing(seed: int) -> None:
    model = play(seed, {0: Policy("block"), 5: Policy("block")})
    assert not any(model.dropped.values())
    assert [item.position for item in model.sent] == list(range(1, model.pushed + 1))


LOSSY = [Policy("drop_oldest"), Policy("drop_newest"), Policy("latest_per_key", "key"), Policy("latest_per_key", "two")]


@pytest.mark.full(after=5)
@pytest.mark.parametrize("seed", range(40))
def test_without_block_the_limits_hold_and_nobody_is_held_up(seed: int) -> None:
    rng = random.Random(seed)
    kinds = [LOSSY[seed % 4]] if seed < 24 else LOSSY
    model = Model(rng, {number: rng.choice(kinds) for number in (0, 7, 200)})
    for _ in range(60):
        model.push([0, 7, 200])
        if rng.random() < 0.3:
            model.take()
            model.consume()
        model.settle()
        outbox = model.outbox
        assert outbox.queued <= model.queue_messages
        assert outbox.queued_bytes <= model.queue_bytes
        assert all(outbox.admits(position) for position, _ in model.holds)
        model.check()
    model.run_dry()


def test_what_fits_in_flight_meets_no_policy() -> None:
    for policy in POLICIES:
        outbox = MemoryQueue(window=100, flight_bytes=1 << 20, queue_messages=1, queue_bytes=100, frame_bytes=1 << 20)
        outbox.set_policy(0, policy)
        outbox.push(chunk_of([Item(place, place, (0,), msgpack.packb({"key": 1}), {}) for place in range(60)]))
        assert sum(map(len, outbox.take())) == 60
        assert outbox.settle() == {}
        assert not outbox.overflowed


def test_the_bursts_of_many_subscriptions_raise_the_limits_by_a_bounded_amount() -> None:
    outbox = small()
    for number in range(300):
        outbox.set_policy(number, Policy("drop_oldest"))
        chunk = chunk_of([Item(0, 10 * number + place, (number,), b"\x80", {}) for place in range(10)])
        outbox.allow_burst(number, chunk)
        outbox.push(chunk)
        outbox.settle()
    assert 10_000 < outbox.queued_bytes <= 50_000


def small(*, queue_messages: int = 3, window: int = 1) -> MemoryQueue:
    """Return an outbox whose window is used up."""
    outbox = MemoryQueue(
        window=window, flight_bytes=1000, queue_messages=queue_messages, queue_bytes=10_000, frame_bytes=10_000
    )
    outbox.push(chunk_of([Item(0, 99, (0,), b"\x80", {})] * window))
    assert sum(map(len, outbox.take())) == window
    return outbox


def pushed(outbox: MemoryQueue, *what: tuple[int, Any], numbers: tuple[int, ...] = (0,)) -> Position:
    """Push one chunk of (sequence, key) and settle."""
    items = [Item(0, sequence, numbers, msgpack.packb({"key": key}), {}) for sequence, key in what]
    position = outbox.push(chunk_of(items))
    outbox.settle()
    return position


def left(outbox: MemoryQueue) -> list[int]:
    """Drain the outbox and return the sequence numbers in delivery order."""
    got = []
    while outbox.queued:
        outbox.flight.consume(outbox.flight.sent)
        got += [sequence for chunk in outbox.take() for sequence, _, _ in items_of(chunk)]
    return got


def test_a_newer_one_takes_its_own_later_place() -> None:
    outbox = small()
    outbox.set_policy(0, Policy("latest_per_key", "key"))
    pushed(outbox, (1, "a"), (2, "b"))
    pushed(outbox, (3, "a"))
    assert left(outbox) == [2, 3]
    assert outbox.drops.take() == {"latest_per_key": Drops(1, {0: 1})}


def test_more_values_than_fit_lose_the_one_that_waited_longest() -> None:
    outbox = small()
    outbox.set_policy(0, Policy("latest_per_key", "key"))
    pushed(outbox, (1, "a"), (2, "b"), (3, "a"), (4, "c"), (5, "d"))
    assert left(outbox) == [3, 4, 5]
    assert outbox.drops.take() == {"latest_per_key": Drops(1, {0: 1}), "drop_oldest": Drops(1, {0: 1})}


def test_what_two_subscriptions_match_waits_until_both_have_something_newer() -> None:
    outbox = small()
    outbox.set_policy(0, Policy("latest_per_key", "key"))
    outbox.set_policy(1, Policy("latest_per_key", "key"))
    pushed(outbox, (1, "a"), numbers=(0, 1))
    pushed(outbox, (2, "a"), numbers=(0,))
    assert outbox.queued == 2
    pushed(outbox, (3, "a"), numbers=(1,))
    assert left(outbox) == [2, 3]
    assert outbox.drops.take() == {"latest_per_key": Drops(1, {0: 1, 1: 1})}


def test_what_also_blocks_outdates_others_and_stays_itself() -> None:
    outbox = small()
    outbox.set_policy(0, Policy("latest_per_key", "key"))
    pushed(outbox, (1, "a"))
    pushed(outbox, (2, "a"), numbers=(0, 1))
    pushed(outbox, (3, "a"))
    assert left(outbox) == [2, 3]
    assert outbox.drops.take() == {"latest_per_key": Drops(1, {0: 1})}


def test_a_value_that_never_changes_holds_nobody_up() -> None:
    """The queue limit counts queued items, not the distance from the head, which may stay in place for long."""
    outbox = small()
    outbox.set_policy(0, Policy("latest_per_key", "key"))
    pushed(outbox, (1, "still"))
    for sequence in range(2, 50):
        assert outbox.admits(pushed(outbox, (sequence, "busy")))
    assert left(outbox) == [1, 49]


def test_drop_newest_keeps_what_has_a_place_and_takes_what_fits() -> None:
    outbox = small()
    outbox.set_policy(0, Policy("drop_newest"))
    assert outbox.admits(pushed(outbox, (1, 0), (2, 0)))
    assert outbox.admits(pushed(outbox, (3, 0), (4, 0)))
    assert outbox.admits(pushed(outbox, (5, 0)))
    assert left(outbox) == [1, 2, 3]
    assert outbox.drops.take() == {"drop_newest": Drops(2, {0: 2})}


def test_disconnect_only_where_nothing_gives_way() -> None:
    outbox = small()
    outbox.set_policy(0, Policy("disconnect"))
    outbox.set_policy(1, Policy("drop_oldest"))
    pushed(outbox, (1, 0), (2, 0), numbers=(1,))
    pushed(outbox, (3, 0), (4, 0))
    assert not outbox.overflowed
    pushed(outbox, (5, 0))
    assert not outbox.overflowed
    assert outbox.drops.take() == {"drop_oldest": Drops(2, {1: 2})}
    pushed(outbox, (6, 0), numbers=(0, 1))
    assert outbox.overflowed


def test_a_policy_that_is_replaced_holds_for_what_comes_afterwards() -> None:
    outbox = small()
    pushed(outbox, (1, 0), (2, 0))
    outbox.set_policy(0, Policy("drop_oldest"))
    pushed(outbox, (3, 0), (4, 0))
    outbox.set_policy(0, Policy("block"))
    assert outbox.admits(pushed(outbox, (5, 0)))
    assert not outbox.admits(pushed(outbox, (6, 0)))
    assert left(outbox) == [1, 2, 5, 6]
    assert outbox.drops.take() == {"drop_oldest": Drops(2, {0: 2})}


def test_waiting_values_of_one_publisher_share_frames() -> None:
    outbox = small(queue_messages=100, window=9)
    outbox.set_policy(0, Policy("latest_per_key", "key"))
    pushed(outbox, *((sequence, sequence) for sequence in range(20)))
    outbox.flight.consume(9)
    (chunk,) = outbox.take()
    assert [sequence for sequence, _, _ in items_of(chunk)] == list(range(9)), "what the window has room for"
    assert chunk.runs == [("publisher", 1, 7)]


def test_impossible_counts_are_refused() -> None:
    outbox = MemoryQueue(window=10, flight_bytes=1000, queue_messages=10, queue_bytes=1000, frame_bytes=1000)
    outbox.push(chunk_of([Item(1, 1, (0,), b"x", {}), Item(2, 2, (0,), b"y", {})]))
    outbox.take()
    assert not outbox.flight.consume(3)
    assert not outbox.flight.consume(-1)
    assert outbox.flight.consume(1)
    assert not outbox.flight.consume(0)
    assert outbox.flight.consume(2)


@pytest.mark.parametrize("seed", range(20))
def test_a_split_chunk_has_the_same_notifications_and_only_their_runs(seed):
    rng = random.Random(seed)
    items = [Item(0, at, tuple(range(rng.randrange(1, 4))), rng.randbytes(rng.randrange(9)), {}) for at in range(12)]
    runs, run = [(f"publisher {at}", 1, 7) for at in range(4)], [rng.randrange(4) for _ in items]
    chunk = msgspec.structs.replace(chunk_of(items), runs=runs, run=pack(UINT32, run))
    count = rng.randrange(1, len(items))
    for part, span in zip(chunk.split(count), (slice(count), slice(count, None)), strict=True):
        assert items_of(part) == items_of(chunk)[span]
        assert [part.runs[at] for at in memoryview(part.run).cast("I")] == [runs[at] for at in run[span]]
        assert len(part.runs) == len(set(run[span]))
