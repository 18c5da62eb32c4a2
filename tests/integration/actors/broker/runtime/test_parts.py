"""A shell passes on the rest of a message in later turns, before its sender's other messages, and times each part."""

import asyncio
from types import SimpleNamespace

import pytest

from actors.broker.runtime import lanes, local_lanes, shell
from actors.broker.runtime.local_lanes import LocalLanes
from cluster.messages import ACCESS_POINT, EXIT_POINT, MATCHER, Batch, Mark, PutBack, Received, Run, Send, Timed
from cluster.metrics.measures import Measures
from cluster.wire.parts import divide_batch
from tests.support.brokers.shells import actors
from tests.support.conversation import conversation

COUNT, EACH_NS = 10, 60_000_000
BATCH = Batch(1, [0], 1, [Run("p", 1, 1, 1, COUNT, 5)], [0], [1], bytes(4 * COUNT), b"")


class Slow:
    """A matcher that handles one publication at a time, each of which advances the clocks by EACH_NS."""

    def __init__(self, actor, monkeypatch):
        self.handled, self.timed, self.turns, self.each = [], [], [], lambda: None
        self._turn, self._clock = 0, SimpleNamespace(now_ns=shell.perf_counter_ns())
        for module in (shell, lanes, local_lanes):
            monkeypatch.setattr(module, "perf_counter_ns", lambda: self._clock.now_ns)
        actor.shell.handler = self

    def handle(self, event):
        if type(event) is Timed:
            self.timed.append(event.spent_ns)
        if type(event) is not Received:
            return []
        if type(batch := event.message) is Mark:
            self.handled.append((event.peer.layer, "mark"))
            return []
        self._clock.now_ns += EACH_NS
        self.handled.append((event.peer.layer, batch.runs[0].first_sequence))
        self.turns.append(self._turn)
        self.each()
        return [PutBack(event.peer, *divide_batch(batch, 1))] if batch.runs[0].count > 1 else []

    async def until(self, count):
        while len(self.handled) < count:
            self._turn += 1
            await asyncio.sleep(0)


def expected(layer):
    return [*((layer, sequence) for sequence in range(1, COUNT + 1)), (layer, "mark")]


def send(sender, matcher):
    sender.shell.perform([Send(matcher.peer, BATCH), Send(matcher.peer, Mark(2))])


@pytest.mark.parametrize("is_direct", [False, True])
@conversation
async def test_each_part_has_its_own_turn_and_a_marker_stays_behind_them(monkeypatch, is_direct):
    async with actors((MATCHER, 1), (ACCESS_POINT, 1), handover=LocalLanes() if is_direct else None) as (one, other):
        await other.connect(one)
        slow, one.shell.measures = Slow(one, monkeypatch), Measures(MATCHER, 1000)
        send(other, one)
        await slow.until(COUNT + 1)
        assert slow.handled == expected(ACCESS_POINT)
        assert len(set(slow.turns)) == COUNT
        assert slow.timed == [EACH_NS] * COUNT
        assert sum(one.shell.measures._match.state[:-1]) == COUNT, "the metrics count each publication once"


@conversation
async def test_the_rests_of_two_lanes_take_turns(monkeypatch):
    async with actors((MATCHER, 1), (ACCESS_POINT, 1), (EXIT_POINT, 1)) as (one, left, right):
        await left.connect(one)
        await right.connect(one)
        slow = Slow(one, monkeypatch)
        send(left, one)
        send(right, one)
        await slow.until(2 * COUNT + 2)
        for layer in (ACCESS_POINT, EXIT_POINT):
            assert [row for row in slow.handled if row[0] == layer] == expected(layer)
            assert slow.handled.index((layer, 1)) < COUNT // 2


@conversation
async def test_a_rest_outlives_its_connection(monkeypatch):
    async with actors((MATCHER, 1), (ACCESS_POINT, 1)) as (one, other):
        await other.connect(one)
        slow, protocol = Slow(one, monkeypatch), one.shell.lanes.links[other.peer].protocol
        slow.each = lambda: protocol.abort("cut by the test")
        send(other, one)
        await slow.until(COUNT + 1)
        assert slow.handled == expected(ACCESS_POINT)
