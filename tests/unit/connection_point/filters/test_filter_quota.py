"""The per-user quotas on the size and cost of filters."""

import asyncio
import itertools

import pytest

from cluster.config import ClientLimits, Config
from cluster.errors import FilterError, RefusedError
from cluster.health.verdict import faults_in, warnings_in
from cluster.testing import LocalCluster
from tests.support.conversation import simulated
from tests.support.rules.conditions import rest

LARGE = f"n > 0 or text == '{'x' * 400}'"
"""A filter sized so that two fit in the quota."""
LIMITED = Config(client_limits=ClientLimits(worst_case_steps=50_000))


def users(limit=1000):
    role = {"publish": "all", "receive": "all", "limits": {"filter_bytes": limit}}
    return {"roles": {"r": role}, "users": {"ana": {"role": "r"}, "bo": {"role": "r"}}}


def customers(receive):
    role = {"receive": receive, "define": "own", "limits": {"filter_ms_per_s": None}}
    return {"roles": {"r": role}, "users": {"ana": {"role": "r"}}}


def connect(cluster, client_id, **options):
    return cluster.connect(client_id, user=client_id.partition("/")[0], **options)


async def usage(cluster):
    found = (await cluster.admin.usage())["users"]["ana"]
    return found["filter_bytes"] // 400, found["held_by"]


@simulated
async def test_the_quota_is_shared_by_the_sessions_of_one_user():
    async with LocalCluster(users=users()) as cluster, connect(cluster, "ana/1") as first:
        kept = await first.subscribe(LARGE)
        async with connect(cluster, "ana/2") as second, connect(cluster, "bo") as other:
            await second.subscribe(LARGE)
            with pytest.raises(RefusedError, match=r"more, but the role's limits\.filter_bytes is 1,000") as refused:
                await first.subscribe(LARGE)
            assert (refused.value.code, refused.value.limit) == ("too_many", 1000)
            assert await usage(cluster) == (2, ["filter_bytes"])
            await other.subscribe(LARGE)
            small = await first.subscribe("n > 0")
            with pytest.raises(RefusedError):
                await small.update(LARGE)
            await kept.close()
            assert await usage(cluster) == (1, [])
            await small.update(LARGE)
        await first.subscribe(LARGE)


@simulated
async def test_values_of_the_context_count():
    async with LocalCluster(users=users()) as cluster, connect(cluster, "ana") as ana:
        await ana.set_context(text="x")
        stream = await ana.subscribe("text == $text")
        with pytest.raises(FilterError, match="filter_bytes"):
            await ana.set_context(text="x" * 1000)
        await ana.publish({"text": "x"})
        assert len(await rest(stream)) == 1
        await ana.set_context(text="x" * 900)
        with pytest.raises(RefusedError, match="filter_bytes"):
            await ana.subscribe(LARGE)


@simulated
async def test_a_stored_session_over_the_quota_stays_whole_and_counts_until_it_ends():
    async with LocalCluster(connection_points=2, users=users(None)) as cluster:
        texts = [f"{LARGE} or n == {-n}" for n in range(4)]
        async with connect(cluster, "ana/kept", durable=True, connection_point=1) as kept:
            for text in texts:
                await kept.subscribe(text)
        await cluster.change_users(users())
        await cluster.admin.scale(connection_points=1)
        async with connect(cluster, "ana/new") as new:
            with pytest.raises(RefusedError, match="filter_bytes"):
                await new.subscribe("n > 0")
            await new.publish({"n": 1})
            kept = await connect(cluster, "ana/kept", durable=True)
            streams = [await kept.subscribe(text) for text in texts]
            assert [len(await rest(stream)) for stream in streams] == [1] * 4
            await streams[0].update("n > 0")
            await kept.close(end_session=True)
            await new.subscribe(LARGE)


SIX_STEPS = Config(client_limits=ClientLimits(computed_steps=6))


@simulated
async def test_an_expression_counts_once_per_user():
    async with LocalCluster(config=SIX_STEPS, users=users()) as cluster, connect(cluster, "ana/1") as first:
        shared = [await first.subscribe(f"a - b > {n}") for n in range(3)]
        async with connect(cluster, "ana/2") as second, connect(cluster, "bo") as other:
            await second.subscribe("a - b > 9")
            own = await second.subscribe("a + b > 0")
            await own.update("a / b > 0")
            with pytest.raises(RefusedError, match=r"9 steps per publication, but client_limits\.computed_steps is 6"):
                await shared[0].update("a * b > 0")
            await first.subscribe("a > 0")
            await other.subscribe("a * b > 0")
        await shared[0].update("a * b > 0")


@simulated
async def test_clients_without_a_user_share_their_steps_and_the_context_counts():
    async with LocalCluster(config=SIX_STEPS) as cluster, cluster.connect() as one, cluster.connect() as other:
        await one.subscribe("a * 2 > 0")
        closed = await one.subscribe("a * 3 > 0")
        await other.set_context(factor=2)
        await other.subscribe("a * $factor > 0")
        with pytest.raises(FilterError, match="computed_steps"):
            await other.set_context(factor=4)
        await closed.close()
        await other.set_context(factor=4)


@simulated
async def test_expressions_move_with_their_sessions_and_key_groups():
    config = Config(client_limits=ClientLimits(computed_steps=67))
    async with LocalCluster(config=config) as cluster:
        await cluster.admin.scale(connection_points=2)
        async with cluster.connect("kept", durable=True, connection_point=1) as kept:
            streams = [await kept.subscribe(f"a - b > {n} and any(t) == 'x'") for n in range(8)]
            for sizes in ({"matchers": 3}, {"connection_points": 1}, {"matchers": 1}):
                await cluster.admin.scale(**sizes)
                await kept.publish({"a": 7, "b": 1, "t.0": "x"})
                assert [len(await rest(stream)) for stream in streams] == [1] * 6 + [0] * 2
        async with cluster.connect() as new:
            with pytest.raises(RefusedError, match="70 steps"):
                await new.subscribe("a + b > 0")


@simulated
async def test_a_test_of_each_element_is_charged_for_the_longest_list():
    async with LocalCluster() as cluster, cluster.connect() as client:
        for n in range(13):
            await client.subscribe(f"any(tags) contains '{n}'")
        with pytest.raises(RefusedError, match="10,752 steps"):
            await client.subscribe("any(tags) contains 'x'")


async def accepted(subscribe, text, most=120):
    """Return the subscriptions of this form that are accepted."""
    held = []
    for n in range(most):
        try:
            held.append(await subscribe(text.format(n=n)))
        except RefusedError as error:
            if "client_limits.worst_case_steps is 50,000" not in str(error):
                raise
            break
    return held


@pytest.mark.parametrize("is_condition", [False, True])
@pytest.mark.parametrize(
    ("text", "count"),
    [
        ("true then when any(cells) * {n} == -1 per all", 32),
        ("kind == 'pack' then only any(cells) == {n}", 48),
        ("true then show count(x where any(cells) == {n}) as c every 1m", 48),
        ("n > {n} or device == 'a' then when text contains 'x' per all", 86),
        ("true then when lower(text) like '%a_a_a%' per all", 15),
        ("lower(text) like '%a{n}%b%' then only n > 0", 86),
        # Ordinary fleets: shared work, cheap rules, and rules that never run for the same reading.
        ("n == {n} and lower(text) contains 'error' then only n > 0", 120),
        ("lower(a{n}) like 'on%' then when mean(t, 5m) > {n} and last(h) < 3 per all", 120),
        ("kind == 'pack' and device == {n} then when any(faults) == 'hot' per all", 120),
        ("topic matches 'packs/{n}/#' then when any(faults) == 'hot' per all", 120),
        ("topic matches 'packs/+/{n}' then when any(faults) == 'hot' per all", 120),
    ],
)
@simulated
async def test_rules_and_searches_are_charged_for_the_longest_lists_and_strings(text, count, is_condition):
    names = map("c{}".format, itertools.count())
    async with LocalCluster(config=LIMITED) as cluster, cluster.connect() as client:
        subscribe = (lambda text: client.define(next(names), text)) if is_condition else client.subscribe
        assert len(await accepted(subscribe, text)) == count


@simulated
async def test_a_rule_is_charged_to_its_user_until_it_ends():
    text = "true then when any(cells) == {n} per all"
    async with LocalCluster(config=LIMITED, users=users()) as cluster, connect(cluster, "bo") as other:
        async with connect(cluster, "ana/1") as first, connect(cluster, "ana/2") as second:
            streams = await accepted(first.subscribe, text)
            assert not await accepted(second.subscribe, text)
            assert await accepted(other.subscribe, text, most=1)
            await streams[0].update(text.format(n=-1))
            await streams[1].update("true then when n > 0 per all")
            await streams[2].close()
            assert len(await accepted(second.subscribe, text)) == 2
        async with connect(cluster, "ana/3") as third:
            assert len(await accepted(third.subscribe, text)) == len(streams)


@pytest.mark.parametrize("is_condition", [False, True])
@pytest.mark.parametrize(("receive", "count"), [(None, 60), ("all", 60), ('customer == "{user}"', 48)])
@simulated
async def test_by_default_only_the_rules_of_a_restricted_user_are_limited(receive, count, is_condition):
    names = map("ana/c{}".format, itertools.count())
    async with (
        LocalCluster(users=customers(receive) if receive else None) as cluster,
        connect(cluster, "ana") if receive else cluster.connect() as client,
    ):
        subscribe = (lambda text: client.define(next(names), text)) if is_condition else client.subscribe
        assert len(await accepted(subscribe, "true then when any(faults) == 'x{n}' per truck", most=60)) == count
        await asyncio.sleep(5)
        status = await cluster.admin.status()
        assert not warnings_in(status)
        assert not faults_in(status)


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ("true then when temp > {n} per truck", 781),
        ("true then silent 1{n}s per truck", 781),
        ("truck == {n} then when temp > 8 per truck", 800),
        ("temp > {n} then lifetime 1h", 800),
    ],
)
@simulated
async def test_simple_rules_count_too_if_they_run_for_the_same_reading(text, count):
    async with LocalCluster(users=customers('customer == "{user}"')) as cluster, connect(cluster, "ana") as client:
        assert len(await accepted(client.subscribe, text, most=800)) == count
