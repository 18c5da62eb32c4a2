"""Durable queues share one copy of each message, in memory and on disk."""

import pytest

from cluster.config import Config, Durable
from cluster.connection_point.durable import message_store
from cluster.connection_point.durable.formats import decode_block
from cluster.connection_point.journal import EndSession, RemoveBlock
from cluster.connection_point.queue.interface import HeldSubscription
from cluster.connection_point.state.resident_sessions import ResidentSessions
from cluster.connection_point.stored_policy import parse_policy
from cluster.testing.session_disk import SessionDisk
from tests.support.cluster.durable_home import chunk


class Sessions:
    """Some durable sessions of one connection point, numbered from 0, with their disk."""

    def __init__(self, count, **limits):
        self.config, self.disk = Config(durable=Durable(**limits)), SessionDisk()
        self.resident = ResidentSessions(self.config)
        self.all = [self.resident.open(number, f"client-{number}") for number in range(count)]
        for session in self.all:
            session.save_subscription(0, HeldSubscription("a > 1", parse_policy("block"), b""))
            session.save()
        self.sync()

    def sync(self):
        """Write the current batch, and return its writes."""
        if (batch := self.resident.journal.take()) is None:
            return ()
        self.disk.ask(batch)
        self.resident.journal.stored(self.disk.sync())
        return batch.writes

    def crash(self):
        self.disk.crash()
        self.resident = ResidentSessions(self.config)
        self.all = self.resident.restore(self.disk.read())

    def read(self, number, most=1000):
        """Let a session's client take and acknowledge notifications, and return their sequence numbers."""
        session = self.all[number]
        session.attach(most, 1)
        self.sync()
        entries = [entry for batch in session.take() for entry in batch.entries]
        session.acknowledge([entry.position for entry in entries])
        session.detach(0)
        self.sync()
        return [entry.sequence for entry in entries]

    def wait(self, seconds):
        """Return how many blocks are rewritten in this time."""
        rewritten = 0
        for _ in range(seconds):
            self.resident.messages.tick()
            rewritten += len(self.sync())
        return rewritten

    def stored(self):
        return [content[1] for block in self.disk.read().blocks for content in decode_block(block.messages).values()]


@pytest.mark.parametrize("crashes", [False, True])
def test_a_message_is_stored_once_and_freed_with_its_last_holder(crashes):
    sessions = Sessions(3)
    for session in sessions.all:
        session.push(chunk(1, 2))  # equal chunks, but not the same object
        sessions.sync()
    for number in range(3):
        if crashes:
            sessions.crash()
        assert (len(sessions.resident.messages), sessions.stored()) == (2, [1, 2])
        assert sessions.read(number) == [1, 2]
    assert (len(sessions.resident.messages), sessions.resident.messages.bytes, sessions.stored()) == (0, 0, [])


def test_a_further_holder_counts_only_its_reference():
    sessions, shared = Sessions(2), chunk(1, 10)
    first, second = sessions.all
    first.push(shared)
    assert sessions.resident.messages.bytes == first.held_bytes
    second.push(shared)
    assert sessions.resident.messages.bytes == first.held_bytes + 10 * 20 < 2 * second.held_bytes


def test_a_message_that_is_dropped_before_its_batch_is_not_written():
    sessions = Sessions(1, queue_messages=2)
    sessions.all[0].push(chunk(1, 50))
    sessions.sync()
    assert sessions.stored() == [49, 50]
    sessions.crash()
    assert (sessions.read(0), sessions.all[0].losses.has_gap) == ([49, 50], False)


@pytest.mark.parametrize(("unrelated", "seconds"), [(90, 1), (2, message_store.REWRITE_AFTER_S)])
def test_a_slow_queue_keeps_no_unrelated_message_on_disk(unrelated, seconds):
    sessions = Sessions(2)
    sessions.all[0].push(chunk(1, unrelated))
    sessions.all[1].push(chunk(101, 10))
    sessions.sync()
    assert len(sessions.disk.read().blocks) == 1
    sessions.read(0)
    assert (sessions.wait(seconds), sessions.stored()) == (1, list(range(101, 111)))
    sessions.crash()
    assert sessions.read(1) == list(range(101, 111))


def test_readers_that_return_one_by_one_rewrite_their_block_a_few_times():
    sessions = Sessions(100)
    for number, session in enumerate(sessions.all):
        session.push(chunk(number, 1))
    sessions.sync()
    rewrites = 0
    for number in range(100):
        sessions.read(number)
        rewrites += sessions.wait(10)
    assert (rewrites <= 15, sessions.stored()) == (True, [])


def test_rewrites_are_spread_over_time(monkeypatch):
    monkeypatch.setattr(message_store, "REWRITE_BYTES_PER_S", 3 * message_store.REWRITE_OVERHEAD_BYTES)
    sessions = Sessions(2)
    for first in range(0, 14, 2):
        sessions.all[0].push(chunk(first, 1))
        sessions.all[1].push(chunk(first + 1, 1))
        sessions.sync()
    sessions.resident.end(sessions.all[0])
    sessions.sync()
    assert [sessions.wait(1) for _ in range(4)] == [3, 3, 1, 0]


def test_a_start_frees_the_messages_that_no_queue_has():
    sessions = Sessions(2)
    sessions.all[0].push(chunk(1, 2))
    sessions.sync()
    sessions.resident.journal.write(EndSession(0))  # as when a repair deletes a session
    sessions.sync()
    sessions.crash()
    sessions.sync()
    assert (len(sessions.resident.messages), sessions.stored()) == (0, [])


def test_the_number_of_a_freed_message_is_not_reused_while_a_paused_segment_has_it():
    sessions = Sessions(2, queue_messages=1)
    paused, other = sessions.all
    other.push(chunk(1, 1))
    paused.set_aside([0])
    paused.push(chunk(2, 1))
    sessions.sync()
    sessions.resident.journal.write(RemoveBlock(1))
    sessions.resident.journal.write(EndSession(1))
    sessions.sync()
    sessions.crash()
    (message,) = sessions.resident.messages.add([(("p", 1, 1), 9, b"")])
    assert message.number == 3


def test_a_lost_block_is_a_gap_for_its_holders_only():
    sessions = Sessions(2)
    for number, session in enumerate(sessions.all):
        session.push(chunk(number, 1))
        sessions.sync()
    sessions.all[0].push(chunk(5, 1))
    sessions.resident.journal.write(RemoveBlock(1))
    sessions.sync()
    sessions.crash()
    assert [session.losses.has_gap for session in sessions.all] == [True, False]
    assert (sessions.read(0), sessions.read(1)) == ([5], [1])
