"""Which reads of clients wait for a batch, and which go to the machine at once."""

from __future__ import annotations

import asyncio

import pytest

from actors.gathering import BATCH_READS, MANY_READS, SMALL_BYTES, Gathering
from cluster.messages import ClientBytes, ClientReads
from tests.unit.conversation import conversation

NOW_US = 10_000_000


def busy(wait_ms=1):
    """Return a gathering with 200 clients, of which the last ones have just sent something, and its events."""
    events = []
    gathering = Gathering(events.append)
    gathering.wait_ms = wait_ms
    for number in range(200):
        gathering.take(ClientBytes(number, b"login", 0))
    for number in range(199 - MANY_READS, 200):
        gathering.take(ClientBytes(number, b"reading", NOW_US))
    gathering.flush()
    events.clear()
    return gathering, events


@conversation
async def test_sporadic_reads_come_as_a_batch_when_it_is_full_or_their_time_is_over():
    gathering, events = busy()
    reads = [ClientBytes(number, b"reading", NOW_US) for number in range(BATCH_READS + 2)]
    for read in reads:
        gathering.take(read)
    assert events == [ClientReads(reads[:-2])]
    await asyncio.sleep(0.002)  # the loop runs timers in the order of their times
    assert events[1:] == [ClientReads(reads[-2:])]


@pytest.mark.parametrize(
    ("wait_ms", "read"),
    [
        pytest.param(1, ClientBytes(0, bytes(SMALL_BYTES + 1), NOW_US), id="large"),
        pytest.param(1, ClientBytes(199, b"next", NOW_US + 5000), id="soon after its last"),
        pytest.param(1, ClientBytes(200, b"login", NOW_US), id="its first"),
        pytest.param(1, ClientBytes(0, b"reading", NOW_US + 200_000), id="quiet again"),
        pytest.param(1, ClientBytes(0, b"reading", NOW_US - 1_000_000), id="the clock was set back"),
        pytest.param(0, ClientBytes(0, b"reading", NOW_US), id="switched off"),
    ],
)
@conversation
async def test_other_reads_do_not_wait(wait_ms, read):
    gathering, events = busy(wait_ms)
    gathering.take(read)
    assert events == [read]


@conversation
async def test_a_waiting_read_comes_before_its_clients_next_one_and_before_its_end():
    gathering, events = busy()
    reads = [ClientBytes(0, b"first", NOW_US), ClientBytes(0, b"second", NOW_US), ClientBytes(1, b"last", NOW_US)]
    for read in reads:
        gathering.take(read)
    gathering.closed(1)
    gathering.flush()
    assert events == reads
