"""Delivery of valid (retained) publications to durable sessions, in the queue alone and in a local cluster."""

from typing import Any

import msgpack

from cluster.config import Durable
from cluster.connection_point.durable.reservations import RESERVED
from cluster.connection_point.retained.initial import Initial, admitted
from cluster.messages import CONNECTION_POINT, Peer, RetainedPublication
from cluster.testing import LocalCluster
from cluster.wire.frames import GIVEN, REDELIVERED
from cluster.wire.sequences import Ranges
from tests.support.cluster.durable import durable, take
from tests.support.cluster.durable_home import BIG, Home, chunk
from tests.support.cluster.faults import crash, cut, gauge
from tests.support.cluster.invariants import check_durable_session
from tests.support.conversation import simulated
from tests.support.waiting import until

P = ("p", 3)


def valid(*sequences: int, settled: bool = True) -> list[RetainedPublication]:
    """Return valid publications from publisher P with these sequence numbers."""
    return [RetainedPublication(*P, one, 7, None, None, settled, msgpack.packb({"n": one})) for one in sequences]


def served(config: Durable = BIG, number: int = 0) -> tuple[Home, Initial]:
    """Return a connected session and the initial delivery state of its subscription."""
    home = Home(config)
    home.attach()
    initial = Initial(number, b"normal")
    home.session.reservations.open(number, initial)
    return home, initial


def sent(home: Home) -> list[tuple[int, int]]:
    """Return (sequence, bits) for each notification that the session sends."""
    return [
        (entry.sequence, REDELIVERED * again | GIVEN * entry.given)
        for portion in home.session.take()
        for entry, again in zip(portion.entries, portion.again, strict=True)
    ]


def test_what_is_live_comes_behind_what_is_given() -> None:
    home, _ = served()
    home.session.push(chunk(8, 2))
    home.session.reservations.fill(0, valid(3, 5))
    assert sent(home) == []
    home.sync()
    assert sent(home) == [(3, GIVEN), (5, GIVEN)]
    check_durable_session(home.session)
    home.session.reservations.fill(0, valid(6))
    home.session.reservations.close(0)
    assert sent(home) == [], "not on disk"
    home.sync()
    assert sent(home) == [(6, GIVEN), (8, 0), (9, 0)]
    check_durable_session(home.session)
    assert home.session.consume(RESERVED + 2)
    assert home.session.upto == RESERVED + 2
    assert home.session.unsettled == 0


def test_two_are_served_one_behind_the_other() -> None:
    home, _ = served()
    home.session.push(chunk(20, 1))
    home.session.reservations.open(1, Initial(1, b"normal"))
    home.session.push(chunk(21, 1))
    home.session.reservations.fill(1, valid(4))
    home.session.reservations.close(1)
    home.session.reservations.fill(0, valid(3))
    home.sync()
    assert sent(home) == [(3, GIVEN)]
    home.session.reservations.close(0)
    home.sync()
    assert sent(home) == [(20, 0), (4, GIVEN), (21, 0)]
    check_durable_session(home.session)


def test_retained_delivery_resumes_where_it_was_after_a_crash() -> None:
    home, initial = served()
    initial.upto = (*P, 5)
    initial.resume([(*P, [5])])
    home.session.reservations.fill(0, valid(3) + valid(5, settled=False))
    home.session.push(chunk(8, 2))
    home.sync()
    assert sent(home) == [(3, GIVEN), (5, GIVEN)]
    home.crash()
    check_durable_session(home.session)
    again = home.session.reservations.serving[0]
    assert again.upto == (*P, 5)
    assert again.given() == [(*P, [5])]
    again.ask([0])
    again.add_page(0, valid(6, 8, 9), None, ended=True)
    given, passed = again.take(10, 1000)
    assert [one.sequence for one in given] == [6]
    assert [one.sequence for one in passed] == [8, 9], "these have come live"
    home.session.reservations.fill(0, given)
    home.session.reservations.close(0)
    home.attach()
    assert sent(home) == [(3, 3), (5, 3), (6, GIVEN), (8, 0), (9, 0)]
    # A publication delivered as valid is not delivered live again, even after a second restart.
    home.sync()
    home.crash()
    assert not home.session.reservations.serving
    assert len(admitted(chunk(5, 1), home.session.reservations.initials)) == 0
    assert len(admitted(chunk(7, 1), home.session.reservations.initials)) == 1


def test_one_that_is_closed_holds_nothing_up() -> None:
    home, _ = served(number=1)
    home.session.reservations.fill(1, valid(3))
    home.session.push(chunk(8, 1))
    home.session.close(1)
    home.sync()
    assert sent(home) == [(3, GIVEN), (8, 0)]
    assert not home.session.reservations.serving
    check_durable_session(home.session)


def test_how_much_is_given_at_once() -> None:
    home, _ = served(Durable(queue_messages=10))
    home.session.push(chunk(1000, 10))
    assert home.session.reservations.has_space(0), "what waits is live, and goes behind it"
    home.session.reservations.fill(0, valid(*range(1, 600)))
    assert not home.session.reservations.has_space(0), "enough waits to be sent before that"
    home.session.detach(0)
    assert home.session.unsettled == 10, "nobody takes it, so the quota holds"
    assert not home.session.reservations.has_space(0)
    home.session.attach(100, 1)
    assert home.session.reservations.has_space(0)
    check_durable_session(home.session)


def test_publishers_wait_for_what_is_before_theirs() -> None:
    home, _ = served()
    limit = home.flow.queue_messages
    position = home.session.push(chunk(10_000, limit))
    assert home.session.admits(position), "places that are free are no notifications"
    home.session.reservations.fill(0, valid(1))
    assert not home.session.admits(position)
    home.session.reservations.close(0)
    home.sync()
    home.take()
    assert home.session.admits(position)
    check_durable_session(home.session)


def test_ranges_that_are_put_in_at_once() -> None:
    ranges = Ranges([(1, 2), (9, 9), (20, 30)])
    ranges.add_all(5, 6)
    assert ranges.pairs() == [(1, 2), (5, 6), (9, 9), (20, 30)]
    ranges.add_all(3, 4)
    ranges.add_all(10, 19)
    assert ranges.pairs() == [(1, 6), (9, 30)]
    ranges.add_all(31, 31)
    ranges.add_all(7, 8)
    assert ranges.pairs() == [(1, 31)]
    ranges.check()


async def taken(subscription: Any, count: int) -> list[tuple[int, bool, bool]]:
    """Read `count` notifications and return (n, initial, redelivered) for each."""
    some = [await anext(subscription) for _ in range(count)]
    return [(int(one.attributes["n"] or 0), one.initial, one.redelivered) for one in some]


@simulated
async def test_a_durable_subscription_gets_retained_messages_then_live_ones() -> None:
    async with LocalCluster(connection_points=2) as local, local.connect("p", connection_point=1) as publisher:
        for n in (1, 2, 3):
            await publisher.publish({"n": n}, valid_for=60)
        async with durable(local) as client:
            subscription = await client.subscribe("n > 1", initial="valid")
            await publisher.publish({"n": 4}, valid_for=60)
            assert await taken(subscription, 3) == [(2, True, False), (3, True, False), (4, False, False)]
            cut(local, client)
            await publisher.publish({"n": 5})
            assert await taken(subscription, 1) == [(5, False, False)]
            await subscription.close()
            again = await client.subscribe("n > 3", initial="valid")
            assert await taken(again, 1) == [(4, True, False)]


@simulated
async def test_who_leaves_in_the_middle_is_owed_the_rest() -> None:
    options: dict[str, Any] = {"receive_window": 2, "manual_ack": True}
    async with LocalCluster(connection_points=2) as local, local.connect("p", connection_point=1) as publisher:
        for n in range(1, 1001):
            await publisher.publish({"n": n}, valid_for=60, ack="none" if n % 50 else "matched")
        async with durable(local, **options) as client:
            subscription = await client.subscribe("n > 0", initial="valid")
            one = await anext(subscription)
            await one.ack()
        await publisher.publish({"n": 1001})
        crash(local, Peer(CONNECTION_POINT, 0))
        await publisher.publish({"n": 1002})
        async with durable(local) as client:
            assert client.held == {0: "n > 0"}
            subscription = await client.take_up(0)
            got = await take(subscription, 1001)
            assert [n for n, _ in got] == list(range(2, 1003))
            assert sum(again for _, again in got) <= 2
            await until(lambda: gauge(local, "durable_bytes") < 100)


def test_what_comes_live_between_the_last_answer_and_a_new_view_is_not_given_too():
    initial = Initial(0, b"")
    initial.ask([0])
    initial.add_page(0, [], None, ended=True)
    assert initial.admits(P, 3)
    initial.ask([0, 1])
    initial.add_page(0, valid(3), (*P, 3), ended=True)
    initial.add_page(1, [], None, ended=True)
    assert initial.take(10, 1000) == ([], valid(3))


@simulated
async def test_a_later_run_that_asks_for_retained_messages_gets_a_new_subscription() -> None:
    async with LocalCluster() as local, local.connect("p") as publisher:
        await publisher.publish({"n": 1}, valid_for=60)
        for held in ({}, {0: "n > 0"}):
            async with durable(local) as client:
                assert await taken(await client.subscribe("n > 0", initial="valid"), 1) == [(1, True, False)]
                assert client.held == held
