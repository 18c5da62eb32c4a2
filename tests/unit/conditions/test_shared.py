"""Shared rules keep one state, yet each subscriber sees what a private rule would give. Also covers the lease."""

import pytest

from cluster.config import Config, FoldingSettings, ValidSettings
from cluster.errors import FilterError, RefusedError
from cluster.testing import LocalCluster
from cluster.wire.results import SHARED_ATTRIBUTE
from tests.support.cluster.faults import gauge
from tests.support.conversation import simulated
from tests.support.mqtt.site import PERSISTENT, Site
from tests.support.rules.conditions import COUNT, rest, states_are, take, valid


def seen(one):
    return one.what, one.per, one.at, one.since, one.rank, one.number, one.attributes, one.payload


@pytest.mark.parametrize(
    "rule",
    [
        {"when": "x > 5", "per": "station, key"},
        {"top": 2, "by": "x desc", "within": "1h"},
        {"show": "mean(x), count()", "per": "station"},
    ],
)
@simulated
async def test_a_shared_rule_emits_what_a_private_one_does_and_nobody_else_notices(rule):
    async with LocalCluster(connection_points=2) as cluster, cluster.connect(connection_point=1) as client:
        shared, own = await client.subscribe(shared=True, **rule), await client.subscribe(**rule)
        plain = await client.subscribe("exists condition")
        await client.publish_many([{"station": "a", "x": x, "condition": "rain", "key": 1} for x in (7, 1, 9)])
        assert [seen(one) for one in await rest(shared)] == [seen(one) for one in await take(own, 3)]
        assert len(await rest(plain)) == 3


@simulated
async def test_subscribers_share_one_state_and_a_newcomer_gets_it_first():
    async with LocalCluster(connection_points=2) as cluster:
        async with cluster.connect() as first:
            await first.subscribe("x is number", show="count() as n", per="station", shared=True)
            await first.publish_many([{"station": "a", "x": 1}] * 2)
        async with cluster.connect("wall", connection_point=1, durable=True) as second:
            counts = await second.subscribe(f"{COUNT} SHARED")
            present = await anext(counts)
            await cluster.admin.scale(connection_points=1)
            await second.publish({"station": "a", "x": 1})
            live = await anext(counts)
            assert [(one.attributes["n"], one.initial) for one in (present, live)] == [(2, True), (3, False)]
            assert gauge(cluster, "folds") == 1
            with pytest.raises(RefusedError, match="no rule of its own"):
                await counts.current()


@simulated
async def test_the_lease_ends_only_when_no_session_has_the_subscription():
    config = Config(folding=FoldingSettings(shared_lease_s=2))
    async with LocalCluster(config=config) as cluster, cluster.connect() as client:
        async with cluster.connect("away", durable=True) as away:
            await away.subscribe(f"{COUNT} shared")
        await (await client.subscribe(every=1, shared=True)).close()
        await states_are(cluster, "running")
        assert [(one.kind, one.text) for one in await client.conditions()] == [("shared", COUNT)]


def test_the_lease_follows_a_restored_session_and_ends_with_it():
    site = Site(folding=FoldingSettings(shared_lease_s=2))
    site.device("away", f"where/{COUNT} shared/#", **PERSISTENT).drop()
    site.crash(peer := site.assembly.connection_points()[0])
    site.wait(4)
    parts = site.assembly.roles[peer].machine.parts
    assert [one.kind for one in parts.condition_requests._leased.values()] == ["shared"]
    site.device("away")  # a clean start ends the session
    site.wait(1)
    assert (
        parts.condition_requests._leased == parts.table.shared_rules._by_name == parts.table.shared_rules._names == {}
    )


@pytest.mark.parametrize("text", ["x > $limit then every 1s shared", "true then only x > $limit shared"])
@simulated
async def test_a_context_cannot_be_shared(text):
    async with LocalCluster() as cluster, cluster.connect() as client:
        with pytest.raises(FilterError, match="belongs to one client"):
            await client.subscribe(text)
        assert await client.conditions() == []


@simulated
async def test_shared_rules_leave_space_for_other_retained_messages_and_known_keys_stay_current():
    async with LocalCluster(config=Config(valid=ValidSettings(publications=8))) as cluster, cluster.connect() as client:
        await client.subscribe(f"{COUNT} shared")
        await client.publish_many([{"station": number, "x": 1} for number in range(20)])
        await client.define("c", COUNT)
        await client.publish_many([{"station": number, "x": 1} for number in range(2)], valid_for=60)
        present = await rest(await client.subscribe(f"{COUNT} shared"))
        assert [(one.per, one.attributes["n"]) for one in present] == [(0, 2), (1, 2)]
        assert len(await valid(client, "c")) == 2


@simulated
async def test_why_evaluates_a_reading_by_the_filter_before_a_shared_rule():
    async with LocalCluster() as cluster, cluster.connect("wall") as client:
        counts = await client.subscribe(f"{COUNT} shared")
        assert (await cluster.admin.why({"x": 1}, client_id="wall", number=counts.id))["matches"]


@simulated
async def test_fit_survives_a_context_filter_that_looks_like_a_shared_rule():
    async with LocalCluster() as cluster, cluster.connect("wall") as client:
        await client.set_context(x="a")
        subscription = await client.subscribe(f"`{SHARED_ATTRIBUTE}` == $x")
        await client.fit(subscription.id)
        await client.publish({"x": 1})
        assert client.reconnections == 0
