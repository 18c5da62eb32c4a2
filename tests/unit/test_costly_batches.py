"""No event makes a slice work for long, whatever a batch costs. The work is counted, not timed."""

import pytest

from cluster.config import Config, FoldingSettings
from cluster.connection_point.machine import ConnectionPoint
from cluster.connection_point.rules import runner
from cluster.testing import LocalCluster
from tests.support.conversation import simulated
from tests.support.waiting import take


def increases_of(monkeypatch, kind, counter):
    """Return a list that receives by how much each event raises a counter of this kind of state machine."""
    increases, handle = [], kind.handle

    def counting(machine, event):
        before = machine.counters[counter]
        instructions = handle(machine, event)
        if increase := machine.counters[counter] - before:
            increases.append(increase)
        return instructions

    monkeypatch.setattr(kind, "handle", counting)
    return increases


@pytest.mark.parametrize("durable", [False, True])
@simulated
async def test_a_batch_goes_through_many_rules_in_parts(monkeypatch, durable):
    inputs = increases_of(monkeypatch, ConnectionPoint, "folded")
    async with LocalCluster() as cluster, cluster.connect("lab", durable=durable) as lab, cluster.connect() as sensor:
        alarms = await lab.subscribe_many([f"exists n then when n >= {100 + at} per all" for at in range(100)])
        readings = await lab.subscribe("n >= 0")
        await sensor.publish_many([{"n": n} for n in range(250)])
        assert [one.attributes["n"] for one in await take(readings, 250)] == list(range(250))
        assert [one.attributes["n"] for one in await take(alarms, 100)] == list(range(100, 200))
    assert sum(inputs) == 25_000
    assert max(inputs) <= 17_000


@simulated
async def test_the_timers_of_many_rules_fire_on_several_ticks(monkeypatch):
    monkeypatch.setattr(runner, "STEPS_PER_TICK", 100, raising=False)
    results = increases_of(monkeypatch, ConnectionPoint, "told")
    async with LocalCluster(config=Config(folding=FoldingSettings(grace_ms=1))) as cluster, cluster.connect() as client:
        alarms = await client.subscribe_many([f"n < {100 + at} then silent 50ms per n" for at in range(20)])
        await client.publish_many([{"n": n} for n in range(25)])
        assert sorted(one.per for one in await take(alarms, 500)) == sorted(20 * list(range(25)))
    assert max(results) <= 125
