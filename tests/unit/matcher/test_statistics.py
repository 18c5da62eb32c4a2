"""A new matcher starts with its source's statistics of the publications, and maintains its index on ticks."""

import msgspec
import pytest

from cluster.index.selectivity import Statistics
from cluster.matcher import transfer
from cluster.messages import MATCHER, Broadcast, GroupCopy, Mark, Peer
from tests.unit.matcher.changes_support import AP4, AP6, MOVES, STAYS, Bench, change


def subscribed():
    bench = Bench()
    bench.change(*[change(number, one) for number, one in enumerate(STAYS + MOVES, start=1)])
    return bench


@pytest.mark.parametrize("publications", [0, 5])
def test_the_first_chunk_brings_the_statistics(publications, monkeypatch):
    monkeypatch.setattr(transfer, "CHUNK_US", 2)
    source, target = subscribed(), Bench(1)
    for _ in range(publications):
        source.hits(1)
    for bench in (source.prepare(), target.prepare()):
        bench.tell(AP4, Mark(2))
        bench.tell(AP6, Mark(2))
    first, *rest = [one.message for one in source.rest() if isinstance(one, Broadcast)]
    assert rest
    assert all(isinstance(one, GroupCopy) and one.statistics is None for one in rest)
    for message in (first, *rest):
        target.tell(Peer(MATCHER, 0), message)
    target.rest()
    exported = target.machine.index.export_statistics()
    if publications:
        (attribute,) = msgspec.msgpack.decode(exported, type=Statistics).attributes
        assert (attribute.name, round(attribute.seen)) == (b"a", publications)
    else:
        assert exported is None
    assert target.hits(2) == set(MOVES)


def test_a_tick_does_a_sweep_that_is_due():
    bench = subscribed()
    for _ in range(64):  # the last of these makes the first sweep due
        bench.hits(1)
    before = bench.machine.index.work
    bench.tick()
    assert bench.machine.index.work > before
