"""No event makes a slice work for long, whatever a batch costs. The work is counted, not timed."""

from itertools import accumulate

import pytest

from cluster.config import Config, FoldingSettings, Layers
from cluster.connection_point.machine import ConnectionPoint
from cluster.connection_point.rules import runner
from cluster.helpers.part_budget import PART_NS
from cluster.language.normal import NUMBER, Kinds
from cluster.matcher.machine import Matcher
from cluster.messages import ACCESS_POINT, COORDINATOR_PEER, Batch, Peer, Received, Run, Send, Timed
from cluster.testing import LocalCluster
from cluster.wire.columns import UINT32, unpack
from tests.support.cluster.connection_point import packed
from tests.support.cluster.views import view
from tests.support.conversation import simulated
from tests.support.waiting import take

TRIANGLE = "POLYGON ((0 0, 1 0, 0 1, 0 0))"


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


@pytest.mark.parametrize("matchers", [1, 3])
@simulated
async def test_the_first_costly_batch_after_cheap_ones_is_matched_in_parts(monkeypatch, matchers):
    monkeypatch.setattr("cluster.helpers.part_budget.PART_NS", 2_000_000)
    matched = increases_of(monkeypatch, Matcher, "publications")
    async with LocalCluster(config=Config(layers=Layers(matchers=matchers))) as cluster, cluster.connect() as client:
        inside = await client.subscribe_many([f"n > {-1 - at} and within(lat, lon, '{TRIANGLE}')" for at in range(60)])
        await client.publish_many([{"n": n, "lat": 50, "lon": 50} for n in range(200)])
        assert matched == [200] * matchers
        matched.clear()
        # All of these are in the triangle's bounding box, and so are verified. Every tenth is in the triangle.
        positions = [0.9 if n % 10 else 0.1 for n in range(200)]
        await client.publish_many([{"n": n, "lat": at, "lon": at} for n, at in enumerate(positions)])
        received = await take(inside, 20)
        assert [(one.attributes["n"], len(one.subscription_ids)) for one in received] == [
            (n, 60) for n in range(0, 200, 10)
        ]
    assert sum(matched) == 200 * matchers
    assert max(matched) <= 100


def subscribed_matcher():
    """Return a matcher with one subscription, and a function that passes it a batch with these runs."""
    matcher = Matcher(0, 1, Config())
    matcher.handle(Received(COORDINATOR_PEER, view().install()))
    matcher.index.add(1, ((Kinds("n", NUMBER),),), 0)

    def answer(*runs):
        count = sum(run.count for run in runs)
        lengths, payload = packed(*[{"n": n} for n in range(count)])
        firsts = list(accumulate([run.count for run in runs[:-1]], initial=1))
        batch = Batch(1, [0], 1, list(runs), [0] * len(runs), firsts, lengths, payload)
        return matcher.handle(Received(Peer(ACCESS_POINT, 0), batch))

    return matcher, answer


def test_a_matcher_sizes_its_parts_by_the_measured_time():
    matcher, answer = subscribed_matcher()
    whole = Run("p", 1, 1, 1, 1000, 5)
    assert [type(one) for one in answer(whole)] == [Send]
    matcher.handle(Timed(PART_NS * 4))
    result, put_back = answer(whole)
    assert 200 <= result.message.runs[0].count == 1000 - put_back.rest.runs[0].count <= 300
    matcher.handle(Timed(PART_NS // 10))
    assert [type(one) for one in answer(whole)] == [Send]


def test_a_matcher_keeps_the_readings_of_one_message_together():
    matcher, answer = subscribed_matcher()
    runs = Run("p", 1, 1, 1, 500, 5, split=b"message"), Run("q", 1, 2, 1, 500, 5)
    answer(*runs)
    matcher.handle(Timed(PART_NS * 4))
    result, put_back = answer(*runs)
    assert (result.message.runs, put_back.rest.runs) == ([runs[0]], [runs[1]])
    assert unpack(UINT32, result.message.matched) == list(range(500))
