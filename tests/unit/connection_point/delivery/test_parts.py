"""A connection point handles a costly Deliver message in parts, and confirms each run once, after its last part."""

import msgspec
import numpy as np
import pytest

from cluster.connection_point.delivery.deliver_cost import RULE_NS, affordable
from cluster.connection_point.journal import RemovePublisher
from cluster.helpers.part_budget import PartBudget
from cluster.messages import EXIT_POINT, Delivered, Peer, PutBack, Received, RoundEnded, Store, Stored, Timed
from cluster.wire.columns import U32, UINT32, UINT64, pack
from tests.support.cluster.connection_point import deliver
from tests.unit.connection_point.rules.rules_support import KNOWING, edge_with

EXIT = Peer(EXIT_POINT, 0)
READING = msgspec.msgpack.encode({"a": 2})
RULE = "a > 1 then when a > 5 per all"


def one_run(edge, connection, count, first=1):
    rows = [(70, 0, [(edge.session_number(connection), [1])])] * count
    message = deliver(*rows, payload=READING)
    sequence = pack(UINT64, range(first, first + count))
    return msgspec.structs.replace(message, runs=message.runs[:1], run=pack(UINT32, [0] * count), sequence=sequence)


def feed(edge, message):
    """Return the number of publications that are handled at once, and the rest."""
    for one in edge.feed(Received(EXIT, message)):
        if type(one) is PutBack:
            return len(one.head.run) // 4, one.rest
    return len(message.run) // 4, None


def confirmed(edge):
    edge.drain()
    return [token for _, message in edge.to_peers() if type(message) is Delivered for token in message.tokens]


def subscribed(text):
    edge, connection = edge_with(KNOWING, queue_messages=1000)
    edge.subscribe(connection, 1, text)
    return edge, connection


def test_the_measured_time_sizes_the_parts():
    edge, connection = subscribed(RULE)
    assert feed(edge, one_run(edge, connection, 100)) == (100, None)
    assert confirmed(edge) == [70]
    edge.feed(Timed(200_000_000))  # 2 ms for each
    count, rest = feed(edge, one_run(edge, connection, 100, first=101))
    assert count == 25
    assert not confirmed(edge)
    edge.feed(Timed(100_000))  # it was only a pause of the process
    assert feed(edge, rest) == (75, None)
    assert confirmed(edge) == [70]
    assert edge.machine.counters["folded"] == 200


def test_copying_a_large_rest_does_not_crowd_out_the_work():
    edge, connection = subscribed(RULE)
    sessions, publications = 1000, 1000
    ones = np.ones(sessions * publications, U32).tobytes()
    message = msgspec.structs.replace(
        one_run(edge, connection, publications),
        sessions=pack(UINT32, [edge.session_number(connection)] * sessions),
        notifications=pack(UINT32, [publications] * sessions),
        publication=pack(UINT32, range(publications)) * sessions,
        matches=ones,
        numbers=ones,
    )
    budget, copying_ns = PartBudget(), 100_000_000  # more than a part may take, however small it is
    for _ in range(4):
        work_ns = RULE_NS * sessions * affordable(message, edge.machine.parts.table, budget)
        budget.timed(copying_ns + work_ns)
    assert 2 * copying_ns <= work_ns <= 3 * copying_ns


def test_plain_notifications_are_not_divided():
    edge, connection = subscribed("a > 1")
    edge.feed(Timed(10**9))
    assert feed(edge, one_run(edge, connection, 100)) == (100, None)


def test_small_messages_are_still_gathered_after_a_pause():
    edge, connection = subscribed("a > 1")
    feed(edge, one_run(edge, connection, 1))
    edge.feed(Timed(10**9))  # plain notifications are never divided, so no later measurement corrects this one
    for slot, first in ((1, 2), (0, 22), (1, 42)):
        edge.feed(Received(Peer(EXIT_POINT, slot), one_run(edge, connection, 20, first)))
    assert len(edge.machine.parts.notification_intake.gathered) == 3


@pytest.mark.parametrize("is_head_stored_early", [False, True])
def test_a_divided_run_is_confirmed_once_all_its_parts_are_on_disk(is_head_stored_early):
    edge, _ = edge_with(KNOWING)
    tokens, journal = edge.machine.parts.run_tokens, edge.machine.parts.journal
    tokens.unfinished.add(token := (0, 70))
    batches = []
    for is_last in (False, True):
        journal.write(RemovePublisher("p", 1))
        tokens.hold_until_stored([token])
        tokens.received([token] if is_last else [], can_wait=False)
        batches += [one.number for one in edge.feed(RoundEnded()) if type(one) is Store]
        if is_last != is_head_stored_early:
            edge.feed(Stored(batches[0]))
        assert not confirmed(edge)
    edge.feed(Stored(batches[1]))
    assert confirmed(edge) == [70]
