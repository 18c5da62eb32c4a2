"""A subscription or condition with a lifetime ends on time, whatever happens to its connection."""

import asyncio
import logging

import pytest

from cluster.errors import FilterError
from cluster.testing import LocalCluster
from tests.support.cluster.durable import QUICK
from tests.support.cluster.faults import gauge
from tests.support.conversation import simulated
from tests.support.rules.cases import MODES, Case, SimulatedCluster, check, series
from tests.support.waiting import until

READINGS = series("x", {10: 1, 50: 2, 70: 3, 110: 4, 130: 5}, k="A")


async def scale(cluster, connection_points):
    """Scale a cluster while its simulated clock runs."""
    scaling = asyncio.create_task(cluster.admin.scale(connection_points=connection_points))
    while not scaling.done():
        await cluster.wait_until(cluster.second + 0.04)
        await asyncio.sleep(0.002)
    await scaling


@pytest.mark.parametrize("mode", MODES)
def test_a_rule_ends_with_its_lifetime(mode):
    check(Case("", "only x > 1 lifetime 100s", READINGS, "2; 3", "x"), mode)


@pytest.mark.parametrize("mode", ["plain", "durable"])
@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        ("lifetime 100s", "reading 1; reading 2; reading 3"),
        ("show sum(x) as x every 1m lifetime 2m", "report 3; report 7"),
    ],
)
def test_a_plain_filter_ends_with_its_lifetime_and_a_report_that_is_due_comes_first(rule, expected, mode):
    check(Case("", rule, READINGS, expected, "what x"), mode)


@pytest.mark.parametrize("filter", ["x > 0", "x > 0 then only x > 0"])
@simulated
async def test_an_offline_durable_client_gets_what_was_queued_before_the_end(filter):
    async with SimulatedCluster() as cluster, cluster.connect("p", **QUICK) as publisher:
        async with cluster.connect("s", durable=True, **QUICK) as client:
            await client.subscribe(filter, lifetime="1m")
        await publisher.publish({"x": 1})
        await cluster.wait_until(40)
        await cluster.restart([publisher])
        await cluster.wait_until(70)
        await publisher.publish({"x": 2})
        await cluster.restart([publisher])
        await publisher.publish({"x": 3})
        async with cluster.connect("s", durable=True, **QUICK) as client:
            assert [one.attributes["x"] async for one in await client.subscribe(filter, lifetime="1m")] == [1]
            await until(lambda: not gauge(cluster, "folds"))


@simulated
async def test_an_update_restarts_a_lifetime_only_if_it_changes_it_and_keeps_the_state():
    async with SimulatedCluster() as cluster, cluster.connect("c", **QUICK) as client:
        same, longer = [await client.subscribe("x > 0", show="sum(x) as x", lifetime=60) for _ in range(2)]
        await client.publish({"x": 1})
        await cluster.wait_until(50)
        await same.update("x > -1")
        await longer.update("x > 0 then show sum(x) as x lifetime 61s")
        await cluster.wait_until(100)
        await client.publish({"x": 2})
        await cluster.wait_until(120)
        assert [[one.attributes["x"] async for one in stream] for stream in (same, longer)] == [[1], [1, 3]]


@simulated
async def test_a_reconnect_does_not_extend_the_lifetime_of_an_ordinary_subscription():
    """The cluster's clock stands still, so only the SDK's timer can end the subscription."""
    async with SimulatedCluster() as cluster, cluster.connect("c", **QUICK) as client:
        stream = await client.subscribe("x > 0", lifetime=0.1)
        await cluster.restart([client])
        assert [one async for one in stream] == []


@pytest.mark.parametrize("text", ["x > 0 then lifetime 1m", "x > 0 then silent 1h per k lifetime 1m"])
@simulated
async def test_a_lifetime_and_a_retirement_continue_at_another_connection_point(text):
    async with SimulatedCluster() as cluster:
        await scale(cluster, 2)
        async with cluster.connect("c", durable=True, connection_point=1, **QUICK) as client:
            stream = await client.subscribe(text)
            alarms = await client.subscribe(silent="50s", per="k")
            await client.publish_many([{"k": "A"}, {"k": "B"}])
            assert await alarms.retire(k="A")
            await cluster.wait_until(40)
            await scale(cluster, 1)
            await cluster.wait_until(70)
            await client.publish({"x": 1})
            assert [one async for one in stream] == []
            results = [await anext(alarms) for _ in range(2)]
            assert [(one.what, one.per) for one in results] == [("retired", "A"), ("silent", "B")]


@simulated
async def test_a_condition_is_removed_at_the_end_of_its_lifetime():
    async with SimulatedCluster() as cluster, cluster.connect("c", **QUICK) as client:
        await client.define("brief", show="sum(x)", lifetime="1m")
        results = await client.subscribe("condition == 'brief'")
        await cluster.wait_until(70)
        ended = await anext(results)
        assert (ended.what, ended.attributes["code"]) == ("ended", "expired")
        await cluster.wait_until(80)
        assert await client.conditions() == []


@simulated
async def test_options_without_a_rule_are_refused_and_a_rule_that_is_never_true_is_reported(caplog):
    async with LocalCluster() as cluster, cluster.connect() as client:
        with pytest.raises(FilterError, match="write it after the rule"):
            await client.subscribe("x > 0 then lifetime 1m per k")
        with caplog.at_level(logging.WARNING, "kittiwake"):
            for shared in (False, True):
                await client.subscribe(when="temp - last(temp) > 5", per="k", shared=shared)
                await client.subscribe(when="temp > told(temp)", per="k", shared=shared)
        assert caplog.text.count("told() has no value") == 2
        assert caplog.text.count("previous(temp) is the value before it") == 2
