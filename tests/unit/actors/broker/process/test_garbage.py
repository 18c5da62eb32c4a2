"""A full garbage collection follows growth, and not clients that come and go."""

import asyncio
import gc
from unittest.mock import call, patch

from actors.broker.listener import clients
from actors.broker.listener.client_socket import ClientSocket
from actors.broker.process import garbage


def test_only_growth_allows_a_full_collection():
    with patch.object(garbage, "gc", spec=gc) as collector, patch.object(garbage, "sys") as system:
        system.getallocatedblocks.return_value = 1000
        watch = garbage._GrowthWatch()
        for blocks, is_allowed in ((garbage.GROWTH_BLOCKS, False), (2 * garbage.GROWTH_BLOCKS, True)):
            system.getallocatedblocks.return_value = blocks
            for _ in range(garbage.MEASURE_EVERY):
                watch("stop", {"generation": 1})
            assert collector.set_threshold.called == is_allowed
        watch("stop", {"generation": 2})
        collector.set_threshold.assert_called_with(*garbage.THRESHOLDS)


def test_an_idle_process_with_a_fleet_does_not_collect_fully(monkeypatch):
    monkeypatch.setattr(garbage, "_exempt_blocks", 0)
    with patch.object(garbage, "gc", spec=gc) as collector, patch.object(garbage, "sys") as system:
        collector.get_threshold.return_value = garbage.THRESHOLDS
        for collections, blocks in ((5, 2 * garbage.IDLE_BLOCKS), (5, 1000), (6, 1000)):
            assert not collector.collect.called
            collector.get_count.return_value, system.getallocatedblocks.return_value = (0, 0, collections), blocks
            garbage.collect_while_idle()
        assert collector.collect.called


def test_the_young_objects_of_new_connections_are_collected_in_small_batches():
    async def connect():
        owner = clients.Clients(lambda _: None, None)
        for _ in range(2 * clients.COLLECT_EVERY):
            owner.connected(ClientSocket(owner))
        owner.gathering.close()

    with patch.object(clients, "gc") as collector:
        asyncio.run(connect())
    assert collector.collect.call_args_list == 2 * [call(1)]
