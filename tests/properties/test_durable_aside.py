"""A durable session sets aside the notifications of unread subscriptions, and delivers them on request.

A model tracks random pushes, acknowledgements, set-asides, reconnects and crashes. Each subscription must receive its
matches once and in order, except for flagged redeliveries.
"""

import random
from itertools import pairwise
from unittest.mock import patch

import msgspec
import pytest

from cluster.config import Durable, Flow
from cluster.connection_point.durable.paused_queue import PausedQueue
from cluster.connection_point.queue.interface import HeldSubscription
from cluster.connection_point.stored_policy import parse_policy
from tests.support.cluster.durable_home import BIG, Home, chunk
from tests.support.cluster.invariants import check_durable_session

READ, OLD = 0, 1


def home_with(config: Durable = BIG, flow: Flow | None = None) -> Home:
    home = Home(config, flow)
    home.session.save_subscription(OLD, HeldSubscription("a > 0", parse_policy("block"), b"normal"))
    home.sync()
    return home


def taken(home: Home) -> list[tuple[int, int, tuple[int, ...], bool]]:
    """Return (position, payload number, subscriptions, redelivery flag) for each notification sent."""
    home.sync()
    out = []
    for portion in home.session.take():
        for entry, again in zip(portion.entries, portion.again, strict=True):
            n = msgspec.msgpack.decode(entry.payload)["n"]
            numbers = tuple(int(one) for one in memoryview(entry.numbers).cast("I"))
            out.append((entry.position, n, numbers, again))
    check_durable_session(home.session)
    return out


def test_unread_notifications_take_no_space_in_the_window() -> None:
    home = home_with()
    home.attach(4)
    home.session.push(chunk(1, 10, (READ, OLD)))
    assert len(taken(home)) == 4
    home.session.set_aside([OLD])
    home.session.consume(4)
    assert [(n, numbers) for _, n, numbers, _ in taken(home)] == [(n, (READ,)) for n in (5, 6, 7, 8)]
    home.session.push(chunk(11, 1, (OLD,)))
    home.session.consume(8)
    assert [n for _, n, _, _ in taken(home)] == [9, 10]
    assert home.session.unsettled == 2 + 11
    home.session.set_aside([])
    home.session.consume(10)
    back = taken(home)
    assert [(n, numbers, again) for _, n, numbers, again in back] == [(n, (OLD,), True) for n in (1, 2, 3, 4)]
    home.session.acknowledge([position for position, *_ in back])
    assert [(n, again) for _, n, _, again in taken(home)] == [(5, False), (6, False), (7, False), (8, False)]


def test_nobody_waits_for_it_and_the_oldest_goes() -> None:
    home = home_with(Durable(queue_messages=6), Flow(queue_messages=3))
    home.attach(2)
    home.session.set_aside([OLD])
    position = home.session.push(chunk(1, 20, (OLD,)))
    assert home.session.admits(position)
    assert home.session.unsettled == 6
    (told,) = home.session.take_drops()
    assert (told.reason, told.notifications, told.counts) == ("quota", 14, [(OLD, 14)])
    home.session.push(chunk(21, 1, (READ,)))
    assert [n for _, n, _, _ in taken(home)] == [21]


def test_what_was_handed_out_stays_the_clients() -> None:
    home = home_with()
    home.attach(4)
    home.session.push(chunk(1, 3, (OLD,)))
    assert len(taken(home)) == 3
    home.session.set_aside([OLD], {2})
    home.session.acknowledge([2])
    home.session.set_aside([])
    assert [n for _, n, _, _ in taken(home)] == [1, 3]


def test_another_program_gets_everything_and_a_closed_one_nothing() -> None:
    home = home_with()
    home.attach(4)
    home.session.set_aside([OLD])
    home.session.push(chunk(1, 3, (READ, OLD)))
    home.sync()
    home.session.detach(0)
    home.session.attach(10, 1)
    assert [numbers for _, _, numbers, _ in taken(home)] == [(READ,)] * 3, "the same program has set it aside"
    home.session.detach(0)
    home.session.attach(10, 2)
    assert sorted((n, numbers) for _, n, numbers, _ in taken(home)) == [
        (n, (number,)) for n in (1, 2, 3) for number in (READ, OLD)
    ]
    home.session.set_aside([OLD])
    home.session.close(OLD)
    home.sync()
    assert home.session.unsettled == 3


def test_what_is_on_disk_for_both_is_not_owed_twice_after_a_crash() -> None:
    home = home_with()
    home.attach(2)
    home.session.push(chunk(1, 3, (READ, OLD)))
    home.sync()
    home.session.set_aside([OLD])
    home.sync()
    home.crash()
    home.attach(10)
    assert [(n, numbers) for _, n, numbers, _ in taken(home)] == [(n, (READ,)) for n in (1, 2, 3)]
    home.session.set_aside([])
    assert [(n, numbers) for _, n, numbers, _ in taken(home)] == [(n, (OLD,)) for n in (1, 2, 3)]
    home.sync()
    home.crash()
    home.attach(10)
    assert [(n, numbers) for _, n, numbers, _ in taken(home)] == [(n, (one,)) for one in (READ, OLD) for n in (1, 2, 3)]


@pytest.mark.full(after=20)
@pytest.mark.parametrize("seed", range(150))
def test_each_subscription_gets_its_own_once_and_in_order(seed: int) -> None:
    rng = random.Random(seed)
    home = home_with(Durable(max_deliver=1000))
    window = rng.choice([1, 3, 10])
    matched: dict[int, list[int]] = {READ: [], OLD: []}
    got: dict[int, list[tuple[int, bool]]] = {READ: [], OLD: []}
    pushed, instance, connected = 0, 1, False
    unread: set[int] = set()

    def read() -> None:
        """Receive and acknowledge notifications, except those of unread subscriptions."""
        lying = []
        for position, n, numbers, again in taken(home):
            if unread.intersection(numbers):
                lying.append(position)
                continue
            for number in numbers:
                got[number].append((n, again))
            assert home.session.acknowledge([position])

    for _ in range(60):
        operation = rng.random()
        if operation < 0.4:
            numbers = rng.choice([(READ,), (OLD,), (READ, OLD)])
            home.session.push(chunk(pushed + 1, 1, numbers))
            pushed += 1
            for number in numbers:
                matched[number].append(pushed)
            home.sync()
        elif operation < 0.65 and connected:
            read()
        elif operation < 0.85 and connected:
            unread = set(rng.choice([(), (OLD,), (READ,), (READ, OLD)]))
            home.session.set_aside(unread)
        elif operation < 0.93:
            if connected:
                home.session.detach(0)
            else:
                instance += rng.random() < 0.5
                home.session.attach(window, instance)
                unread = set(home.session.aside)
            connected = not connected
        else:
            home.sync()
            home.crash()
            connected = False
        check_durable_session(home.session)
    if connected:
        home.session.detach(0)
    home.session.attach(10_000, instance + 1)
    unread = set()
    read()
    read()
    for number in (READ, OLD):
        fresh = list(dict.fromkeys(n for n, _ in got[number]))
        assert fresh == matched[number], f"{number} missed some, or got them out of order"
        doubles = [
            (n, again) for place, (n, again) in enumerate(got[number]) if n in {m for m, _ in got[number][:place]}
        ]
        assert all(again for _, again in doubles), "a double without a flag"
    assert all(one < other for one, other in pairwise(matched[READ]))


def test_closing_thousands_goes_through_what_waits_once() -> None:
    home = Home(BIG)
    for number in range(1000):
        home.session.save_subscription(number, HeldSubscription("a > 0", parse_policy("block"), b"normal"))
    home.session.set_aside(range(1000))
    home.session.push(chunk(1, 500, (7, 999)))
    home.sync()
    with patch.object(PausedQueue, "put", autospec=True, side_effect=PausedQueue.put) as put:
        for number in range(999):
            home.session.close(number)
        home.sync()
    assert put.call_count == 500
    check_durable_session(home.session)
    home.attach(1000)
    home.session.set_aside([])
    assert [(n, numbers) for _, n, numbers, _ in taken(home)] == [(n, (999,)) for n in range(1, 501)]
