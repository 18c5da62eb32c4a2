"""Tests of the matching engine's reusable buffers: reuse, growth and release."""

import numpy as np

from cluster import parse
from cluster.index import DecodedBatch, Index, ReusableBuffer
from cluster.index.memory import KEPT, Memory, address
from tests.support.cluster.index_check import hit_rows


def test_memory_is_one_place_seen_in_three_ways() -> None:
    memory = Memory(3)
    memory.words[0], memory.words[2] = -1, 5
    assert memory.unsigned[0] == 2**64 - 1
    assert (len(memory.octets), memory.octets[16]) == (24, 5)
    assert memory.at == address(np.asarray(memory.words))


def test_a_buffer_reuses_its_memory_while_it_fits() -> None:
    buffer = ReusableBuffer()
    first = buffer.take(10)
    assert buffer.take(KEPT) is first
    larger = buffer.take(10 * KEPT)
    assert larger.size >= 10 * KEPT
    assert buffer.take(9 * KEPT) is larger
    assert buffer.take(4 * KEPT) is larger
    assert buffer.take(10).size == KEPT, "so much is not kept for so little"


def test_hits_in_a_reused_buffer_equal_those_in_fresh_memory() -> None:
    index = Index()
    for subscription in range(300):
        index.add(subscription, parse(f"a >= {subscription % 3}").normal_form, subscription % 2)
    buffer = ReusableBuffer()
    for values in ([0], [2] * 40, [1], []):
        batch = DecodedBatch.of([{"a": value} for value in values])
        own = index.match(batch)
        in_room = index.match(batch, buffer)
        assert hit_rows(in_room) == hit_rows(own)
        assert (len(in_room), in_room.run_count) == (own.count, len(own.runs))
        assert in_room.ids().tolist() == own.subscription.tolist()
        assert in_room.groups().tolist() == own.groups().tolist()
