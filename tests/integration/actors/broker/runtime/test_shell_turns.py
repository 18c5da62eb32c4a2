"""A shell reads busy lanes in turn, so that no lane starves the state machine's ticks or the other lanes."""

import asyncio
from collections.abc import Callable

import pytest

from actors.broker.runtime import shell
from actors.broker.runtime.lanes import PeerLink
from cluster.messages import (
    ACCESS_POINT,
    EXIT_POINT,
    MATCHER,
    Again,
    Delivered,
    Event,
    Instruction,
    LaneUp,
    Received,
    RoundEnded,
    Send,
    Tick,
)
from tests.support.brokers.shells import Actor, actors
from tests.support.conversation import conversation

COUNT = 50
DRAINED = -1


class Story:
    """Records the messages that a shell passes to its state machine as (layer, number), or (layer, DRAINED) at the end
    of a turn. `each` is called after every message.
    """

    def __init__(self, actor: Actor, turn_ns: int | None, each: Callable[[int], None] = lambda number: None) -> None:
        self.told: list[tuple[str, int]] = []
        self._tell = actor.script.handle
        self._each = each
        actor.script.handle = self._handle  # type: ignore[method-assign]
        actor.shell.lanes.turn_ns = turn_ns

    def _handle(self, event: Event) -> list[Instruction]:
        if isinstance(event, Received):
            assert isinstance(event.message, Delivered)
            self.told.append((event.peer.layer, event.message.tokens[0]))
            self._each(event.message.tokens[0])
        elif isinstance(event, RoundEnded):
            self.told.append(("", DRAINED))
        return self._tell(event)

    def of(self, layer: str) -> list[int]:
        """Return the numbers of one peer's messages, in delivery order."""
        return [number for one, number in self.told if one == layer]

    async def until(self, *layers: str) -> None:
        """Wait until all messages from these layers have arrived."""
        while any(len(self.of(layer)) < COUNT for layer in layers):
            await asyncio.sleep(0.001)

    def turns(self) -> list[int]:
        """Return the message count of each non-empty turn."""
        counts = [0]
        for _, number in self.told:
            if number == DRAINED:
                counts.append(0)
            else:
                counts[-1] += 1
        return [count for count in counts if count]


def send_all(sender: Actor, to: Actor) -> None:
    """Send numbered messages in a single write."""
    sender.shell.perform([Send(to.peer, Delivered([number])) for number in range(COUNT)])


def link(of: Actor, to: Actor) -> PeerLink:
    return of.shell.lanes.links[to.peer]


def reads(of: Actor, to: Actor) -> bool:
    """Return whether reading from the lane's socket is enabled."""
    protocol = link(of, to).protocol
    assert protocol is not None
    transport = protocol._transport
    assert isinstance(transport, asyncio.ReadTransport)
    return transport.is_reading()


@conversation
async def test_what_comes_at_once_is_taken_in_turns_between_which_others_have_theirs() -> None:
    """With a zero time budget each turn handles one message, and reads pause until the buffer is empty."""
    async with actors((MATCHER, 1), (ACCESS_POINT, 1)) as (one, other):
        await other.connect(one)
        passes: list[int] = []
        reading: set[bool] = set()

        def count() -> None:
            passes[-1] += 1

        def each(number: int) -> None:
            passes.append(0)
            reading.add(reads(one, other))
            asyncio.get_running_loop().call_soon(count)

        story = Story(one, 0, each)
        send_all(other, one)
        await story.until(ACCESS_POINT)
        assert story.of(ACCESS_POINT) == list(range(COUNT))
        # Taken when the turn before ends, the first one's neighbour may share its RoundEnded.
        assert max(story.turns()) <= 2
        assert passes[:-1].count(0) <= 1, "the loop comes round between two of them"
        assert False in reading, "it is paused meanwhile"
        await asyncio.sleep(0)
        assert reads(one, other)
        assert not one.shell.lanes._waiting


@conversation
async def test_a_tick_is_delivered_while_lanes_wait() -> None:
    async with actors((MATCHER, 1), (ACCESS_POINT, 1)) as (one, other):
        await other.connect(one)
        places: list[int] = []

        def each(number: int) -> None:
            if number == 0:
                one.shell.post(Tick(1))

        story = Story(one, 0, each)
        tell = one.script.handle

        def handle(event: Event) -> list[Instruction]:
            if event == Tick(1):
                places.append(len(story.of(ACCESS_POINT)))
            return tell(event)

        one.script.handle = handle  # type: ignore[method-assign]
        send_all(other, one)
        await story.until(ACCESS_POINT)
        assert places, "it was told"
        assert places[0] < 5, "and not behind all the others"


@conversation
async def test_lanes_that_wait_take_turns() -> None:
    async with actors((MATCHER, 1), (ACCESS_POINT, 1), (EXIT_POINT, 1)) as (one, left, right):
        await left.connect(one)
        await right.connect(one)
        story = Story(one, 0)
        send_all(left, one)
        send_all(right, one)
        await story.until(ACCESS_POINT, EXIT_POINT)
        assert story.of(ACCESS_POINT) == story.of(EXIT_POINT) == list(range(COUNT))
        layers = [layer for layer, number in story.told if number != DRAINED]
        begun = max(layers.index(ACCESS_POINT), layers.index(EXIT_POINT))
        ended = min(len(layers) - 1 - layers[::-1].index(layer) for layer in (ACCESS_POINT, EXIT_POINT))
        both = layers[begun : ended + 1]
        assert len(both) > COUNT
        assert not any(len({*both[place : place + 3]}) == 1 for place in range(len(both) - 2)), "nobody goes on alone"


@conversation
async def test_what_waits_when_its_lane_is_cut_comes_again_once() -> None:
    async with actors((MATCHER, 1), (ACCESS_POINT, 1)) as (one, other):
        await other.connect(one)

        def each(number: int) -> None:
            if number == 5 and one.script.count(LaneUp(other.peer)) == 1:
                protocol = link(one, other).protocol
                assert protocol is not None
                protocol.abort("cut by the test")

        story = Story(one, 0, each)
        send_all(other, one)
        await story.until(ACCESS_POINT)
        assert story.of(ACCESS_POINT) == list(range(COUNT))
        assert one.script.count(LaneUp(other.peer)) == 2
        assert link(other, one).lane.resent > 0


@conversation
async def test_an_actor_that_detects_silent_peers_reads_all_its_input_in_one_turn() -> None:
    async with actors((MATCHER, 1), (ACCESS_POINT, 1)) as (one, other):
        await other.connect(one)
        story = Story(one, None)
        send_all(other, one)
        await story.until(ACCESS_POINT)
        assert story.turns() == [COUNT]


@pytest.mark.parametrize(("is_idle", "is_brief"), [(True, True), (True, False), (False, True)])
@conversation
async def test_only_a_busy_process_waits_for_more_input_after_a_read(is_idle, is_brief, monkeypatch) -> None:
    async with actors((MATCHER, 1), (ACCESS_POINT, 1)) as (one, other):
        await other.connect(one)
        await one.script.until(LaneUp(other.peer))
        monkeypatch.setattr(shell, "IDLE_NS", 0 if is_idle else 1 << 62)
        monkeypatch.setattr(shell, "BRIEF_NS", 1 << 62 if is_brief else 0)
        seen: asyncio.Future[tuple[str, int]] = asyncio.Future()

        def each(number: int) -> None:
            if number == COUNT - 1:
                asyncio.get_running_loop().call_soon(lambda: seen.set_result(story.told[-1]))

        story = Story(one, None, each)
        send_all(other, one)
        assert await seen == (("", DRAINED) if is_idle and is_brief else (ACCESS_POINT, COUNT - 1))
        assert story.turns() == [COUNT]


@conversation
async def test_ticks_add_no_rounds_to_a_state_machine_that_asks_for_one_in_each_iteration() -> None:
    async with actors((MATCHER, 1)) as (one,):
        events: list[Event] = []

        def handle(event: Event) -> list[Instruction]:
            events.append(event)
            return [Again()] if isinstance(event, RoundEnded) else []

        one.script.handle = handle  # type: ignore[method-assign]
        while sum(isinstance(event, Tick) for event in events) < 3:
            await asyncio.sleep(0)
        events.clear()
        for _ in range(10):
            await asyncio.sleep(0)
        assert sum(isinstance(event, RoundEnded) for event in events) == 10


@conversation
async def test_brief_reads_with_long_rounds_do_not_keep_the_event_loop_from_its_timers(monkeypatch) -> None:
    """The event loop reads a socket up to 32 times in a row, and a new matcher indexes each read in its round."""
    async with actors((MATCHER, 1)) as (one,):
        rounds: list[Event] = []
        now_ns = [shell.perf_counter_ns()]

        def handle(event: Event) -> list[Instruction]:
            if isinstance(event, RoundEnded):
                rounds.append(event)
                now_ns[0] += 50 * shell.BRIEF_NS
            return []

        one.script.handle = handle  # type: ignore[method-assign]
        monkeypatch.setattr(shell, "perf_counter_ns", lambda: now_ns[0])
        for _ in range(32):
            now_ns[0] += shell.IDLE_NS
            one.shell.input_ended(now_ns[0])
        assert len(rounds) == 1


@conversation
async def test_a_slice_is_not_idle_while_another_slice_of_its_process_works(monkeypatch) -> None:
    async with actors((MATCHER, 1), (ACCESS_POINT, 1)) as (one, other):
        other.shell._handover = one.shell._handover
        now_ns = shell.perf_counter_ns() + shell.IDLE_NS
        monkeypatch.setattr(shell, "perf_counter_ns", lambda: now_ns)
        story = Story(one, None)
        other.shell.end_turn()
        one.shell.input_ended(now_ns)
        assert not story.told
        await asyncio.sleep(0)
        assert ("", DRAINED) in story.told
