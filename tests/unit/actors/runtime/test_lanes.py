"""The lanes of a process release what they hold for a peer that is gone."""

import asyncio
import gc
import weakref
from unittest.mock import Mock

from actors.runtime.lanes import Lanes
from actors.runtime.local_lanes import LocalLanes
from actors.runtime.transport import Identity
from cluster.messages import ACCESS_POINT, MATCHER, Delivered, Member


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
