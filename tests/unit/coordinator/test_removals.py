"""A connection point is not removed if a configured port would close, or if its data would not fit elsewhere."""

import pytest

from cluster.config import config_from
from cluster.config.ports import ports_of_slot_zero
from cluster.errors import KittiwakeError
from cluster.testing import LocalCluster
from tests.support.cluster.faults import (
    machine_of,
)
from tests.support.conversation import conversation
from tests.support.waiting import until


@pytest.mark.parametrize(
    ("settings", "addresses", "ports"),
    [
        ({}, "h:7400 h:1883", [1883, 7400]),
        ({"client_port": {"shared": True}}, "h:7400 h:1883", []),
        ({"client_port": {"port": 0}}, "h:40000 h:1883", [1883]),
        ({"client_port": {"port": 0}, "mqtt": {"port": 0}}, "h:40000 h:40001", []),
        ({"client_port": {"port": 0}, "mqtt": {"listeners": [{"port": 2883}]}}, "h:40000", [2883]),
    ],
)
def test_only_fixed_unshared_ports_depend_on_slot_zero(settings, addresses, ports):
    assert ports_of_slot_zero(config_from(settings), addresses) == ports


@conversation
async def test_the_holder_of_the_configured_ports_is_not_replaced():
    async with LocalCluster(connection_points=2) as local:
        local._assembly.coordinator._shared.stored.client_addresses[0] = "h:7400 h:1883"
        for request in (local.admin.plan, local.admin.scale):
            with pytest.raises(KittiwakeError, match=r"close port 1883 and 7400 .* client_port\.shared"):
                await request(replace=[("connection_point", 0)])
        await local.admin.replace("connection_point", 1)
        assert (await local.admin.scale(connection_points=1))["wanted"]["connection_point"] == [0]


@pytest.mark.full
@pytest.mark.parametrize(
    ("gauge", "setting"), [("durable_bytes", "durable.total_bytes"), ("fold_bytes", "folding.bytes")]
)
@conversation
async def test_scaling_in_is_refused_until_the_data_fit(gauge, setting):
    async with LocalCluster(connection_points=2) as local:
        peers = [("connection_point", 0), ("connection_point", 1)]
        for peer in peers:
            machine = machine_of(local, peer)
            machine.gauges = lambda own=machine.gauges: own() | {gauge: 1 << 30}
        records = local._assembly.coordinator._shared.records
        await until(lambda: all(records[peer].counters.get(gauge) for peer in peers))
        for request in (local.admin.plan, local.admin.scale):
            with pytest.raises(KittiwakeError, match=f"raise {setting}"):
                await request(connection_points=1)
        await local.admin.scale(matchers=2)
        await local.admin.configuration({setting: 8 << 30})
        assert (await local.admin.scale(connection_points=1))["state"] == "done"
