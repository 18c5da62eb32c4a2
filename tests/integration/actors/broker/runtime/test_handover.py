"""Slices on one event loop exchange messages by reference, with the guarantees of a lane."""

import asyncio
from unittest.mock import Mock

import pytest

from actors.broker.runtime import local_lanes
from actors.broker.runtime.local_lanes import LocalLanes
from cluster.messages import (
    ACCESS_POINT,
    MATCHER,
    AppendOutput,
    Broadcast,
    Connect,
    Delivered,
    Disconnect,
    Flush,
    Flushed,
    LaneDown,
    LaneUp,
    Received,
    Send,
    Stored,
)
from tests.support.brokers.shells import actors
from tests.support.conversation import conversation

PAIR = (ACCESS_POINT, 1), (MATCHER, 1)


def received(actor):
    return [event.message for event in actor.script.events if isinstance(event, Received)]


@conversation
async def test_a_neighbour_gets_the_message_itself_and_another_process_a_copy():
    async with actors(*PAIR, handover=LocalLanes()) as (sender, near), actors(("exit_point", 1)) as (far,):
        await sender.connect(near)
        await sender.connect(far)
        message = Delivered([1])
        sender.shell.perform([Broadcast((near.peer, far.peer), message), Flush()])
        await sender.script.until(Flushed())
        assert received(near) == received(far) == [message]
        assert received(near)[0] is message
        assert received(far)[0] is not message


@conversation
async def test_a_long_queue_keeps_its_order_and_lets_the_event_loop_run(monkeypatch):
    monkeypatch.setattr(local_lanes, "RUN_NS", 0)
    async with actors(*PAIR, handover=LocalLanes()) as (sender, receiver):
        messages, seen = [Delivered([number]) for number in range(20)], set()
        sender.shell.perform([Connect(receiver.member), *(Send(receiver.peer, one) for one in messages), Flush()])
        while len(received(receiver)) < len(messages):
            assert not sender.script.count(Flushed())
            seen.add(len(received(receiver)))
            await asyncio.sleep(0)
        assert type(receiver.script.events[0]) is LaneUp
        assert received(receiver) == messages
        assert seen == set(range(20))
        await sender.script.until(Flushed())


@conversation
async def test_commits_are_served_in_order_and_before_the_queued_messages(monkeypatch):
    monkeypatch.setattr(local_lanes, "RUN_NS", 0)
    async with actors(*PAIR, handover=LocalLanes()) as (sender, receiver):
        await sender.connect(receiver)
        sender.shell.perform([Send(receiver.peer, Delivered([1]))])
        receiver.shell.stored(1)
        receiver.shell.stored(2)
        await receiver.script.until(message := Received(sender.peer, Delivered([1])))
        assert receiver.script.events[1:] == [Stored(1), Stored(2), message]


@conversation
async def test_rows_are_written_before_another_slice_hands_over_their_deliveries(monkeypatch):
    async with actors(*PAIR, handover=(handover := LocalLanes())) as (sender, receiver):
        await sender.connect(receiver)
        counts, output = [], Mock(flush=lambda: counts.append(len(received(receiver))) or [])
        with monkeypatch.context() as patch:
            patch.setattr(sender.shell, "output", output)
            sender.shell._execute([Mock(AppendOutput), Send(receiver.peer, Delivered([1]))])
            handover.run()
        assert (counts, len(received(receiver))) == ([0], 1)


@conversation
async def test_the_last_messages_of_a_slice_that_stops_arrive_before_its_link_is_down():
    async with actors(*PAIR, handover=LocalLanes()) as (sender, receiver):
        await sender.connect(receiver)
        sender.shell.perform([Send(receiver.peer, Delivered([1]))])
        await sender.shell.stop()
        await receiver.script.until(LaneDown(sender.peer))
        assert [type(event) for event in receiver.script.events] == [LaneUp, Received, LaneDown]


@conversation
async def test_a_slice_that_is_gone_is_not_heard_until_it_has_restarted():
    async with actors(*PAIR, (ACCESS_POINT, 2), handover=LocalLanes()) as (old, receiver, new):
        await old.connect(receiver)
        old.shell.perform([Send(receiver.peer, Delivered([1]))])
        receiver.shell.perform([Disconnect(old.member)])
        await old.script.until(LaneDown(receiver.peer))
        old.shell.lanes.links.clear()
        old.shell.perform([Connect(receiver.member), Send(receiver.peer, Delivered([2]))])
        new.shell.perform([Connect(receiver.member), Send(receiver.peer, Delivered([3]))])
        await receiver.script.until(Received(new.peer, Delivered([3])))
        assert received(receiver) == [Delivered([3])]
        assert old.script.count(LaneUp(receiver.peer)) == 1


@conversation
async def test_an_incarnation_in_another_process_replaces_a_neighbour():
    async with actors(*PAIR, handover=LocalLanes()) as (old, receiver), actors((ACCESS_POINT, 2)) as (new,):
        await old.connect(receiver)
        await new.connect(receiver)
        await old.script.until(LaneDown(receiver.peer))
        old.shell.perform([Send(receiver.peer, Delivered([1]))])
        receiver.shell.perform([Send(new.peer, Delivered([2]))])
        await new.script.until(Received(receiver.peer, Delivered([2])))
        assert not received(receiver)
        assert not received(old)


@pytest.mark.parametrize(("cost_ms", "expected"), [(100, 1), (15, 4)])
@conversation
async def test_all_calls_in_one_turn_share_its_budget(monkeypatch, cost_ms, expected):
    """Each tick, commit and read calls `run`, and may bring a message."""
    async with actors(*PAIR, handover=(handover := LocalLanes())) as (sender, receiver):
        await sender.connect(receiver)
        monkeypatch.setattr(local_lanes, "perf_counter_ns", lambda: 1_000_000 * cost_ms * len(received(receiver)))
        handover.begin_turn()
        messages = [Delivered([number]) for number in range(20)]
        for message in messages:
            sender.shell.lanes.send(receiver.peer, message)
            handover.run()
        assert len(received(receiver)) == expected
        await receiver.script.until(Received(sender.peer, messages[-1]))
        assert received(receiver) == messages


@conversation
async def test_the_slices_are_behind_while_messages_are_left_over_turn_after_turn(monkeypatch):
    async with actors(*PAIR, handover=(handover := LocalLanes())) as (sender, receiver):
        await sender.connect(receiver)
        monkeypatch.setattr(local_lanes, "perf_counter_ns", lambda: 51_000_000 * (1 + len(received(receiver))))
        for number in range(5):
            sender.shell.lanes.send(receiver.peer, Delivered([number]))
        seen = []
        for _ in range(5):
            handover.begin_turn()
            handover.run()
            seen.append(handover.is_behind)
        assert seen == [False, True, True, True, False]
