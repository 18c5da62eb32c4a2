"""Checks a durable session against a model under random pushes, acks, rejections, reconnects, slow disks and crashes.

no loss                 stored, unsettled notifications are redelivered in order
flagged duplicates      a position that the client has already seen has the redelivery flag
bounded duplicates      a crash causes at most one window of redeliveries
"""

import random
import struct
from functools import partial
from itertools import accumulate
from types import SimpleNamespace

import msgpack
import numpy as np
import pytest

from cluster.config import Durable, Flow
from cluster.connection_point.durable.session import DurableSession
from cluster.connection_point.journal import EndSession
from cluster.connection_point.queue.guard import Guard
from cluster.connection_point.queue.interface import HeldSubscription
from cluster.connection_point.stored_policy import parse_policy
from cluster.wire import columns
from cluster.wire.frames import Dropped
from tests.support.cluster.durable_home import Home, chunk
from tests.support.cluster.invariants import check_durable_session


def test_what_is_pushed_is_sent_once_it_is_on_disk() -> None:
    home = Home()
    home.attach()
    home.session.push(chunk(1, 3))
    assert home.take() == []
    home.round()
    assert home.take() == [], "asked for is not on disk"
    home.stored()
    assert home.take() == [(1, False), (2, False), (3, False)]
    assert home.take() == []


def test_nothing_is_sent_before_the_connection_is_on_disk() -> None:
    home = Home()
    home.session.push(chunk(1, 2))
    home.sync()
    home.session.attach(10, 1)
    assert home.take() == []
    home.sync()
    assert home.take() == [(1, False), (2, False)]


def test_the_window_moves_when_the_acknowledgement_is_on_disk() -> None:
    home = Home()
    home.attach(2)
    home.session.push(chunk(1, 5))
    home.sync()
    assert home.take() == [(1, False), (2, False)]
    assert home.session.consume(1)
    assert home.take() == []
    home.sync()
    assert home.take() == [(3, False)]
    assert home.session.acknowledge([3])
    home.sync()
    assert home.take() == [(4, False)]
    check_durable_session(home.session)


def test_reporting_what_was_not_sent_is_refused() -> None:
    home = Home()
    home.attach(2)
    home.session.push(chunk(1, 5))
    home.sync()
    home.take()
    assert not home.session.consume(3)
    assert not home.session.consume(-1)
    assert not home.session.acknowledge([3])
    assert not home.session.settlement.refuse([3], home.session.redelivered_for, 0)
    assert home.session.consume(2)


def test_notifications_in_flight_are_redelivered_and_flagged() -> None:
    home = Home()
    home.attach(2)
    home.session.push(chunk(1, 4))
    home.sync()
    home.take()
    home.session.detach(0)
    home.attach(10)
    assert home.take() == [(1, True), (2, True), (3, False), (4, False)]


@pytest.mark.parametrize("synced", [False, True])
def test_after_a_crash_a_window_is_flagged(synced: bool) -> None:
    home = Home()
    home.attach(2)
    home.session.push(chunk(1, 5))
    home.sync()
    home.take()
    home.session.consume(1)
    if synced:
        home.sync()
    home.crash()
    home.attach(10)
    expected = [(2, True), (3, True), (4, False), (5, False)]
    assert home.take() == (expected if synced else [(1, True), (2, True), (3, False), (4, False), (5, False)])


@pytest.mark.parametrize("cause", ["role", "quota", "closed", "set aside"])
@pytest.mark.parametrize("seed", range(10))
def test_a_repeat_is_flagged_although_earlier_notifications_were_skipped(cause: str, seed: int) -> None:
    rng = random.Random(seed)
    home = Home(Durable(queue_messages=20), policy="drop_oldest")
    home.session.save_subscription(1, HeldSubscription("b", parse_policy("drop_oldest"), b""))
    unwanted, guard = rng.sample(range(1, 21), 10), None
    for n in range(1, 21):
        home.session.push(chunk(n, 1, (int(n in unwanted),)))
    home.attach(rng.choice([1, 2, 5]))
    if cause == "role":
        guard = Guard(SimpleNamespace(admits=lambda payload: msgpack.unpackb(payload)["n"] not in unwanted))
    elif cause == "quota":
        home.session.push(chunk(21, rng.randint(1, 8)))
    elif cause == "closed":
        home.session.close(1)
        home.session.keep(np.array([True, False]))
    else:
        home.session.set_aside([1])
    if not (sent := home.take(guard)):
        home.sync()
        sent = home.take(guard)
    assert sent
    home.crash()
    home.attach(100)
    assert {(position, True) for position, _ in sent} <= set(home.take())


@pytest.mark.parametrize("window", [1, 5])
def test_a_client_is_served_while_every_write_drops_more_than_its_window(window: int) -> None:
    home = Home(Durable(queue_messages=100), policy="drop_oldest")
    home.session.push(chunk(1, 100))
    home.attach(window)
    received = []
    for first in range(101, 501, 20):
        home.session.push(chunk(first, 20))
        assert home.session.unsettled == 100
        sent = [position for position, _ in home.take()]
        home.session.acknowledge(sent)
        home.sync()
        check_durable_session(home.session)
        received += sent
    assert received == sorted(received)
    assert len(received) >= 10 * window


def test_a_drop_during_a_write_waits_for_the_next_write() -> None:
    home = Home(Durable(queue_messages=4), policy="drop_oldest")
    home.session.push(chunk(1, 4))
    home.attach(1)
    home.session.push(chunk(5, 1))
    home.round()
    home.session.push(chunk(6, 1))
    home.stored()
    assert home.take() == []
    home.sync()
    assert home.take() == [(3, False)]


def test_the_quota_spares_no_more_bytes_than_may_be_in_flight() -> None:
    size = 64 + 4 + 4
    home = Home(Durable(queue_bytes=6 * size), Flow(flight_bytes=2 * size), policy="drop_oldest")
    home.attach(5)
    home.session.push(chunk(1, 12))
    assert home.take() == []
    for n in range(13, 31):
        home.session.push(chunk(n, 1))
        home.sync()
    assert list(home.session.queue.entries) == [7, 8, 27, 28, 29, 30]


def test_the_newest_notification_is_kept_while_the_spared_ones_fill_the_quota() -> None:
    home = Home(Durable(queue_messages=2), policy="drop_oldest")
    home.attach(2)
    home.session.push(chunk(1, 4))
    assert home.take() == []
    home.session.push(chunk(5, 3))
    assert list(home.session.queue.entries) == [3, 4, 7]


def test_after_a_crash_without_a_connection_nothing_new_is_flagged() -> None:
    home = Home()
    home.attach(1)
    home.session.push(chunk(1, 3))
    home.sync()
    home.take()
    home.session.detach(0)
    home.sync()
    home.crash()
    home.attach()
    assert home.take() == [(1, True), (2, False), (3, False)]


def test_what_is_refused_comes_again_first_and_in_the_end_is_dead() -> None:
    home = Home(Durable(max_deliver=3))
    home.attach(3)
    home.session.push(chunk(1, 5))
    home.sync()
    home.take()
    assert home.session.settlement.refuse([2, 1], home.session.redelivered_for, 0)
    assert home.take() == []
    home.sync()
    assert home.take() == [(1, True), (2, True)]
    home.session.acknowledge([1])
    home.session.settlement.refuse([2], home.session.redelivered_for, 0)
    home.session.settlement.retry_due(100)
    home.sync()
    assert home.take() == [(2, True), (4, False)]
    home.session.settlement.refuse([2], home.session.redelivered_for, 0)
    (told,) = home.session.take_drops()
    assert told == Dropped("max_deliver", 1, [(0, 1)], struct.pack("<Q", 2))
    home.sync()
    assert home.take() == [(5, False)]
    (line,) = home.disk.dead_letters
    assert b'"position":2' in line
    assert b'"deliveries":3' in line
    assert b'"attributes":{"n":2}' in line
    assert home.session.losses.take_counts() == (0, 1)
    assert home.session.losses.take_counts() == (0, 0)


def test_the_delay_after_a_refusal_doubles_up_to_its_limit() -> None:
    home = Home()
    home.attach(1)
    home.session.push(chunk(1, 2))
    home.sync()
    times = []
    for now_ms in range(0, 230_000, 100):
        home.session.settlement.retry_due(now_ms)
        home.sync()
        while sent := home.take():
            assert sent == [(1, bool(times))], "it keeps its place in the window"
            times.append(now_ms)
            home.session.settlement.refuse([1, 1], home.session.redelivered_for, now_ms)
            home.sync()
            check_durable_session(home.session)
    assert times == [0, 0, *accumulate([100, 200, 400, 800, 1600, 3200, 6400, 12_800, 25_600, 51_200, 60_000, 60_000])]
    home.session.acknowledge([1])
    home.sync()
    assert home.take() == [(2, False)]
    assert not home.session.progress.delayed


def test_a_client_that_reports_nothing_has_seen_the_first_unacknowledged_notification() -> None:
    home = Home(Durable(max_deliver=2))
    home.session.push(chunk(1, 3))
    for _ in range(2):
        home.attach(3)
        home.take()
        home.session.detach(0)
    home.attach(3)
    assert home.take() == [(2, True), (3, True)]
    assert [drop.reason for drop in home.session.take_drops()] == ["max_deliver"]


def test_without_a_connection_the_oldest_goes_and_is_counted() -> None:
    home = Home(Durable(queue_messages=4))
    home.session.push(chunk(1, 6))
    home.sync()
    home.crash()
    assert home.session.unsettled == 4
    home.attach()
    assert home.session.take_drops() == [Dropped("quota", 2, [(0, 2)], b"")], "remembered over a crash"
    assert [position for position, _ in home.take()] == [3, 4, 5, 6]


def test_the_bytes_of_a_session_are_bounded_and_released() -> None:
    size = 64 + 4 + 4
    home = Home(Durable(queue_bytes=3 * size))
    home.session.push(chunk(1, 9))
    assert home.session.unsettled == 3
    other = DurableSession(6, "other", home.journal, home.room, home.config, home.flow, 4096)
    other.push(chunk(10, 3))
    other.end()
    assert home.room.messages.bytes == home.session.held_bytes


def test_block_is_not_dropped_while_connected_and_not_admitted() -> None:
    home = Home(Durable(queue_messages=4), Flow(queue_messages=3))
    home.attach(1)
    first = home.session.push(chunk(1, 3))
    second = home.session.push(chunk(4, 3))
    assert home.session.admits(first)
    assert not home.session.admits(second)
    home.sync()
    home.take()
    home.session.consume(1)
    home.sync()
    home.take()
    assert home.session.unsettled == 5
    home.session.detach(0)
    assert home.session.admits(second)
    assert home.session.unsettled == 4


def test_drop_oldest_drops_while_connected_but_spares_notifications_in_flight() -> None:
    home = Home(Durable(queue_messages=4), policy="drop_oldest")
    home.attach(1)
    home.session.push(chunk(1, 1))
    home.sync()
    assert home.take() == [(1, False)]
    position = home.session.push(chunk(2, 6))
    assert home.session.admits(position)
    assert home.session.unsettled == 4
    home.session.acknowledge([1])
    home.sync()
    assert home.take() == [(5, False)]


def test_what_a_closed_subscription_matched_is_settled() -> None:
    home = Home()
    home.session.save_subscription(1, HeldSubscription("b", parse_policy("block"), b""))
    home.session.push(chunk(1, 2, (0, 1)))
    home.session.push(chunk(3, 2, (1,)))
    home.sync()
    home.session.close(1)
    live = columns.mask_with(columns.u32(b"").astype(bool), 1)
    live[0] = True
    home.session.keep(live)
    assert home.session.unsettled == 2
    check_durable_session(home.session)
    home.sync()
    home.crash()
    assert list(home.session.subscriptions) == [0]
    home.attach()
    assert [position for position, _ in home.take()] == [1, 2]


def test_in_flight_notifications_of_a_closed_subscription_are_not_redelivered() -> None:
    home = Home()
    home.session.save_subscription(1, HeldSubscription("b", parse_policy("block"), b""))
    home.attach()
    home.session.push(chunk(1, 2, (1,)))
    home.session.push(chunk(3, 1, (0, 1)))
    home.sync()
    assert len(home.take()) == 3
    home.session.close(1)
    home.session.keep(np.array([True, False]))
    assert home.session.unsettled == 3, "the client may acknowledge them yet"
    home.session.detach(0)
    home.attach()
    assert home.take() == [(3, True)]
    check_durable_session(home.session)


@pytest.mark.parametrize("settled", [[3], [2, 4], [2, 3, 4], [4], [1, 3, 4], [1, 2, 3, 4]])
def test_after_a_crash_a_client_repeats_its_acknowledgements(settled: list[int]) -> None:
    """The client acknowledges cumulatively up to the first gap, and individually above it."""
    home = Home()
    home.attach()
    home.session.push(chunk(1, 4))
    home.sync()
    home.take()
    assert home.session.acknowledge(settled)
    home.sync()
    home.crash()
    home.session.attach(10, 1)
    program = Program()
    program.had, program.done = {1, 2, 3, 4}, set(settled)
    program.report(home.session)
    home.sync()
    assert home.take() == [(one, True) for one in (1, 2, 3, 4) if one not in settled]


def test_after_a_crash_a_client_acknowledges_the_notifications_of_a_closed_subscription() -> None:
    home = Home()
    home.session.save_subscription(1, HeldSubscription("b", parse_policy("block"), b""))
    home.attach()
    home.session.push(chunk(1, 1, (0,)))
    home.session.push(chunk(2, 2, (1,)))
    home.sync()
    assert len(home.take()) == 3
    home.session.close(1)
    home.sync()
    home.crash()
    home.session.attach(10, 1)
    program = Program()
    program.had, program.done = {1, 2, 3}, {2, 3}
    program.report(home.session)
    home.sync()
    assert home.take() == [(1, True)]
    program.done.add(1)
    program.report(home.session)


def test_an_ended_session_is_gone_from_disk() -> None:
    home = Home()
    home.session.push(chunk(1, 2))
    home.sync()
    home.session.end()
    home.journal.write(EndSession(5))
    home.sync()
    assert home.disk.read().sessions == []


def test_nothing_new_comes_behind_too_many_gaps() -> None:
    home = Home(Durable(unsettled_ranges=2))
    home.attach(6)
    home.session.push(chunk(1, 20))
    home.sync()
    home.take()
    home.session.acknowledge([2, 4])
    home.sync()
    assert home.take() == []
    home.session.acknowledge([3])
    home.sync()
    assert home.take() == [(7, False), (8, False), (9, False)]


class Program:
    """A client's in-memory state: the positions that it has received and those that it has processed."""

    def __init__(self) -> None:
        self.had: set[int] = set()
        self.done: set[int] = set()

    def report(self, session: DurableSession) -> None:
        """Resend all acknowledgements after a reconnect, since earlier ones may have been lost."""
        upto = min((one for one in self.had if one not in self.done), default=max(self.had, default=0) + 1) - 1
        assert session.consume(upto), f"{upto} was never sent"
        above = sorted(one for one in self.done if one > upto)
        assert session.acknowledge(above), f"one of {above} was never sent"


@pytest.mark.full(after=20)
@pytest.mark.parametrize("seed", range(200))
def test_random_operations_and_crashes(seed: int) -> None:
    rng = random.Random(seed)
    window = rng.choice([1, 2, 5, 20])
    home = Home(Durable(max_deliver=1000))
    home.session.save_subscription(1, HeldSubscription("b", parse_policy("block"), b""))
    home.sync()
    pushed = 0  # positions assigned so far
    promises = [0]
    told: set[int] = set()  # client acknowledgements that reached the session
    seen: set[int] = set()
    pending: list[int] = []
    refused: set[int] = set()
    unwanted: set[int] = set()  # they match subscription 1 alone, which is closed
    alone: set[int] = set()
    connected, closed = False, False
    program = Program()

    def note(taken: list[tuple[int, bool]]) -> None:
        for position, flagged in taken:
            assert position not in unwanted, f"{position} comes for a subscription that is closed"
            if position in seen:
                assert flagged, f"{position} comes again without a flag"
                assert position not in told, f"{position} was acknowledged"
            else:
                earlier = [one for one in range(1, position) if one not in seen | unwanted]
                assert not earlier, f"{position} overtakes {earlier}"
            seen.add(position)
            program.had.add(position)
            refused.discard(position)
            if position in pending:
                pending.remove(position)
            pending.append(position)

    def done(positions: list[int]) -> None:
        told.update(positions)
        program.done.update(positions)

    def close() -> None:
        home.session.close(1)
        live = np.zeros(64, np.bool_)
        live[0] = True
        home.session.keep(live)

    for _ in range(120):
        session = home.session
        operation = rng.random()
        if operation < 0.25:
            count = rng.randint(1, 4)
            numbers = (0,) if closed else rng.choice([(0,), (1,), (0, 1)])
            session.push(chunk(pushed + 1, count, numbers))
            alone.difference_update(range(pushed + 1, pushed + count + 1))
            if numbers == (1,):
                alone.update(range(pushed + 1, pushed + count + 1))
            pushed += count
            home.journal.then(partial(promises.append, pushed))
        elif operation < 0.45:
            home.round()
            home.stored(rng.choice([None, 1]))
        elif operation < 0.6:
            session.settlement.retry_due(rng.choice([0, 60_000]))
            note(home.take())
        elif operation < 0.7 and pending:
            # A client does not acknowledge notifications that it wants redelivered.
            position = min([rng.choice(pending), *(one - 1 for one in refused)])
            upto = [one for one in pending if one <= position]
            assert session.consume(position)
            done(upto)
            pending = [one for one in pending if one > position]
        elif operation < 0.78 and pending:
            chosen = rng.sample(pending, rng.randint(1, len(pending)))
            assert session.acknowledge(chosen)
            done(chosen)
            pending = [one for one in pending if one not in chosen]
        elif operation < 0.8 and pending and connected:
            chosen = rng.sample(pending, 1)
            assert session.settlement.refuse(chosen, session.redelivered_for, 0)
            refused.update(chosen)
            pending = [one for one in pending if one not in chosen]
        elif 0.8 < operation < 0.83 and connected and not closed:
            closed = not alone.isdisjoint(pending) or rng.random() < 0.1  # prefer closing with notifications in flight
            if not closed:
                continue
            close()
            program.done |= alone & program.had  # the client skips those it has already received
            unwanted |= alone - set(pending)  # those in flight may still be acknowledged
        elif operation < 0.93:
            if connected:
                session.detach(0)
                pending.clear()
                refused.clear()
                unwanted |= alone if closed else set()
            else:
                session.attach(window, 1)
                if rng.random() < 0.7:
                    program.report(session)
                    told |= program.done
                else:
                    program = Program()
            connected = not connected
        elif operation < 0.97:
            home.crash()
            pending.clear()
            refused.clear()
            lost = {one for one in told if one in home.session.queue.entries}
            assert len(lost) <= window, f"{len(lost)} acknowledged ones come again"
            told -= lost
            connected = False
            # Unconfirmed notifications may be lost in the crash, and their positions are reused.
            pushed = home.session.queue.next - 1
            assert pushed >= max(promises), "what was promised is lost"
            seen &= set(range(1, pushed + 1))
            told &= set(range(1, pushed + 1))
            alone &= set(range(1, pushed + 1))
            unwanted &= alone
            if closed:
                close()  # the client retries its unanswered request
                unwanted |= alone
        check_durable_session(home.session)
    if connected:
        home.session.detach(0)
        unwanted |= alone if closed else set()
    pending.clear()
    home.session.attach(10_000, 1)
    home.sync()
    rest = home.take()
    note(rest)
    assert [position for position, _ in rest] == sorted(position for position, _ in rest)
    missing = [one for one in range(1, pushed + 1) if one not in seen | unwanted]
    assert not missing, f"{missing} never came"
    unacknowledged = seen - told - unwanted
    assert unacknowledged <= {position for position, _ in rest}, "delivered, not acknowledged, and forgotten"
