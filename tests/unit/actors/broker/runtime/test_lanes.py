"""The lanes of a process release what they hold for a peer that is gone, and cost nothing while they are silent."""

import asyncio
import gc
import weakref
from unittest.mock import Mock, patch

from actors.broker.runtime.lanes import Lanes
from actors.broker.runtime.local_lanes import LocalLanes
from actors.broker.runtime.transport import Identity
from cluster.messages import ACCESS_POINT, MATCHER, Delivered, Member
from cluster.wire.codec import encode_message
from cluster.wire.lane import Lane


def test_the_messages_for_a_dead_peer_are_freed_without_a_garbage_collection():
    async def refuse(*_):
        raise ConnectionRefusedError

    async def play():
        own, owner = Identity(ACCESS_POINT, 0, 1), Mock(is_stopped=False)
        lanes = Lanes(own, b"secret", owner, turn_ns=None, ack_every_ms=10, handover=LocalLanes())
        lanes._sockets.connect = refuse
        member = Member(MATCHER, 0, 2, "127.0.0.1", 0)
        lanes.connect(member)
        lanes.send(member.peer, Delivered([1]))
        link = weakref.ref(lanes.links[member.peer])
        await asyncio.sleep(0)
        lanes.disconnect(member)
        while lanes._tasks:
            await asyncio.sleep(0)
        assert link() is None

    gc.disable()
    try:
        asyncio.run(play())
    finally:
        gc.enable()


def test_a_tick_visits_only_the_lanes_that_owe_an_acknowledgement():
    async def play():
        lanes = Lanes(Identity(MATCHER, 0, 1), b"secret", Mock(), turn_ns=None, ack_every_ms=200, handover=LocalLanes())
        sockets, sender = [Mock() for _ in range(32)], Lane()
        for slot, socket in enumerate(sockets):
            lanes._up(socket, Identity(ACCESS_POINT, slot, 1), 0)
        sender.connect(0)
        with patch.object(Lane, "tick", autospec=True, side_effect=Lane.tick) as tick:
            for now_ms in range(0, 500, 50):
                if now_ms < 100:
                    sender.send(encode_message(Delivered([1])))
                    lanes._frames(sockets[7], [b"".join(sender.poll())[4:]])
                lanes.tick(now_ms)
                lanes.flush()
        sender.receive(b"".join(*sockets[7].write.call_args.args)[4:])
        assert (tick.call_count, sender.held_bytes) == (3, 0)

    asyncio.run(play())
