"""A full garbage collection follows growth, and not clients that come and go."""

import asyncio
import gc
from unittest.mock import call, patch

import pytest

from actors.broker.listener import clients
from actors.broker.listener.client_socket import ClientSocket
from actors.broker.process import garbage


@pytest.fixture
def collector():
    """A fake of `gc` in a tuned process. Its method `after` lets collections pass, and returns those of a tick."""
    with (
        patch.object(garbage, "gc", spec=gc) as collector,
        patch.object(garbage, "sys") as system,
        patch.object(garbage, "_full_collections"),
    ):

        def after(collections, *, blocks=1000, young=0, is_idle=False):
            collector.get_stats.return_value[0]["collections"] += collections
            system.getallocatedblocks.return_value, collector.get_count.return_value = blocks, (young, 0, 0)
            collector.collect.reset_mock()
            garbage.collect_if_due(is_idle=is_idle)
            return collector.collect.call_args_list

        collector.after, collector.get_stats.return_value = after, [{"collections": 7}]
        system.getallocatedblocks.return_value = 1000
        garbage.tune_collector()
        yield collector


def test_only_growth_starts_a_full_collection_in_a_busy_process(collector):
    grown = 2 * garbage.GROWTH_BLOCKS
    assert collector.after(garbage.MEASURE_EVERY, blocks=garbage.GROWTH_BLOCKS) == []
    assert collector.after(garbage.MEASURE_EVERY - 1, blocks=grown) == []
    assert collector.after(1, blocks=grown) == [call()]
    assert collector.after(garbage.MEASURE_EVERY, blocks=grown) == []


def test_an_idle_process_collects_fully_unless_it_has_a_fleet(collector):
    assert collector.after(garbage.IDLE_AFTER - 1, is_idle=True) == []
    assert collector.after(1, blocks=2 * garbage.IDLE_BLOCKS, is_idle=True) == []
    assert collector.after(0, is_idle=True) == []  # the blocks are not counted again on every tick
    assert collector.after(1, is_idle=True) == [call()]
    assert collector.after(1, is_idle=True) == []


@pytest.mark.parametrize(("is_incremental", "expected"), [(False, []), (True, [call(0)])])
def test_the_tick_forestalls_an_incremental_collector(collector, monkeypatch, is_incremental, expected):
    monkeypatch.setattr(garbage, "IS_INCREMENTAL", is_incremental)
    assert collector.after(0, young=garbage.YOUNG_OBJECTS) == []
    assert collector.after(0, young=garbage.YOUNG_OBJECTS + 1) == expected


def test_the_young_objects_of_new_connections_are_collected_in_small_batches():
    async def connect():
        owner = clients.Clients(lambda _: None, None)
        for _ in range(2 * clients.COLLECT_EVERY):
            owner.connected(ClientSocket(owner))
        owner.gathering.close()

    with patch.object(clients, "collect_young") as collect_young:
        asyncio.run(connect())
    assert collect_young.call_count == 2
