"""A condition reveals no data that its creator or subscriber lacks permission to receive."""

import pytest

from cluster.errors import FilterError, RefusedError, RejectedError
from cluster.testing import LocalCluster
from tests.support.cluster.faults import gauge
from tests.support.conversation import simulated
from tests.support.rules.conditions import rest, states_are, take, valid
from tests.unit.conditions.permissions_support import ROLES, as_user, users

SUM = "x is number then show sum(x) as x"
READINGS = [{"district": 4, "x": 100}, {"district": 3, "x": 1}]


def values(notifications):
    return [one.attributes.get("x", one.what) for one in notifications]


@simulated
async def test_who_may_define_what():
    async with LocalCluster(users=users()) as cluster, as_user(cluster, "ana") as ana, as_user(cluster, "boss") as boss:
        await boss.define("city", SUM)
        async with as_user(cluster, "guest") as guest:
            with pytest.raises(RefusedError, match="defines no conditions"):
                await guest.define("guest/sum", SUM)
        for refused in (ana.define("city", SUM, replace=True), ana.define("anatol/sum", SUM), ana.undefine("city")):
            with pytest.raises(RefusedError, match="only conditions named 'ana/"):
                await refused
        with pytest.raises(FilterError, match="receives only district == 3"):
            await ana.define("ana/sum", f"district == 4 and {SUM}")
        with pytest.raises(RefusedError, match="no such condition"):
            await ana.define("ana/sum", SUM, of="city")
        await ana.define("ana/sum", SUM)
        await ana.define("ana/chain", SUM, of="ana/sum")
        with pytest.raises(RefusedError, match="as many as its role allows"):
            await ana.subscribe(f"{SUM} shared")
        assert [one.name for one in await ana.conditions()] == ["ana/chain", "ana/sum"]
        assert [one.user for one in await boss.conditions()] == ["ana", "ana", "boss"]
        await boss.publish_many(READINGS)
        await boss.define("ana/sum", SUM, replace=True)  # it sees everything from here on
        await boss.publish_many(READINGS)
        assert values(await valid(ana, "ana/chain")) == [1]


@pytest.mark.parametrize(
    ("user", "expected"),
    [
        ("boss", {"ana/sum": 1, "city": 101, "secret": 101}),
        ("ana", {"ana/sum": 1}),
        ("bo", {}),
        ("guest", {"city": 101}),
    ],
)
@pytest.mark.parametrize("durable", [False, True])
@simulated
async def test_who_gets_which_results(user, expected, durable):
    async with LocalCluster(users=users()) as cluster, cluster.connect("boss/1", user="boss") as boss:
        await boss.define("city", SUM)
        await boss.define("secret", f"{SUM}, min(district) as district")  # looks like a reading of a district
        async with as_user(cluster, "ana") as ana:
            await ana.define("ana/sum", SUM)
        async with as_user(cluster, user, durable=durable) as client:
            live = await client.subscribe("exists condition")
            ruled = await client.subscribe("exists condition", only="x > 0")
            await boss.publish_many(READINGS)
            for stream in (live, ruled, await client.subscribe("exists condition", initial="valid")):
                assert {one.attributes["condition"]: one.attributes["x"] for one in await rest(stream)} == expected


@simulated
async def test_a_condition_follows_its_definers_permission():
    async with LocalCluster(users=users()) as cluster, as_user(cluster, "boss") as boss:
        async with as_user(cluster, "ana") as ana:
            await ana.define("ana/sum", SUM)
        results = await boss.subscribe("condition == 'ana/sum'")
        await boss.publish_many(READINGS)
        for entry, state in (({"role": "four"}, "running"), ({"role": "four", "disabled": True}, "paused")) * 2:
            await cluster.change_users(users(ana=entry))
            assert await valid(boss, "ana/sum") == []
            await states_are(cluster, state)
            await boss.publish_many(READINGS)
        assert values(await rest(results)) == [1, "restarted", 100, "restarted", 100]
        await cluster.change_users(users(ana=None))
        assert await boss.conditions() == []
        assert gauge(cluster, "durable_sessions") == 0


@simulated
async def test_a_rule_is_shared_only_among_equal_permissions_also_when_they_change():
    async with LocalCluster(users=users()) as cluster, as_user(cluster, "ana") as ana, as_user(cluster, "boss") as boss:
        part, whole = await ana.subscribe(f"{SUM} shared"), await boss.subscribe(f"{SUM} shared")
        await boss.publish_many(READINGS)
        assert (values(await rest(part)), values(await take(whole, 2))) == ([1], [100, 101])
        await cluster.change_users(users(ana={"role": "four"}))
        await states_are(cluster, "running", "running", "running")
        await boss.publish_many(READINGS)
        assert values(await rest(part)) == [100]


@simulated
async def test_what_waits_on_disk_is_withheld_when_the_permission_is_gone():
    async with LocalCluster(users=users()) as cluster, as_user(cluster, "boss") as boss:
        await boss.define("city", f"{SUM}, min(district) as district")
        async with as_user(cluster, "guest", durable=True) as guest:
            await guest.subscribe("condition == 'city' or x == 1")
        await boss.publish_many(READINGS)
        await cluster.change_users(users(guest={"role": "three"}))
        async with as_user(cluster, "guest", durable=True) as guest:
            assert values(await rest(await guest.subscribe("condition == 'city' or x == 1"))) == [1]


@simulated
async def test_a_restricted_publisher_cannot_address_another_permission():
    async with LocalCluster(users=users()) as cluster, as_user(cluster, "ana") as ana:
        with pytest.raises(RejectedError, match="only the cluster publishes condition_scope"):
            await ana.publish({"district": 3, "condition": "c", "condition_scope": "all"})


@pytest.mark.parametrize("text", ["x > 0", "x > $low", "x > 0 then only x > 0", "x > 0 or condition == 'other'"])
@pytest.mark.parametrize("durable", [False, True])
@simulated
async def test_a_permission_that_names_a_condition_adds_no_results_to_a_filter_for_readings(text, durable):
    async with LocalCluster(users=users()) as cluster, as_user(cluster, "boss") as boss:
        await boss.define("city", SUM)
        async with as_user(cluster, "guest", durable=durable) as guest:
            await guest.set_context(low=0, name="city")
            readings, results = await guest.subscribe(text), await guest.subscribe("condition == $name")
            await boss.publish_many(READINGS)
            assert (values(await rest(readings)), values(await rest(results))) == ([1], [100, 101])
            assert await rest(await guest.subscribe("x > 1", initial="valid")) == []


@simulated
async def test_a_roles_limit_of_conjunctions_holds_for_conditions_and_shared_rules():
    document = users() | {"roles": ROLES | {"three": ROLES["three"] | {"limits": {"conjunctions": 2}}}}
    text = "a > 1 or b > 1 or c > 1 then every 1s"
    async with LocalCluster(users=document) as cluster, as_user(cluster, "ana") as ana:
        with pytest.raises(FilterError, match="more than 2 conjunctions"):
            await ana.subscribe(f"{text} shared")
        with pytest.raises(FilterError, match="more than 2 conjunctions"):
            await ana.define("ana/large", text)


@pytest.mark.parametrize(
    ("receive", "granted"),
    [("condition != 'faulty'", []), ("exists condition", []), ("condition starts_with 'ci'", [100, 101])],
)
@simulated
async def test_a_role_gets_results_only_of_conditions_that_it_names(receive, granted):
    document = users() | {"roles": ROLES | {"public": {"receive": receive}}}
    async with LocalCluster(users=document) as cluster, as_user(cluster, "boss") as boss:
        await boss.define("city", SUM)
        async with as_user(cluster, "guest") as guest:
            results = await guest.subscribe("condition == 'city'")
            await boss.publish_many(READINGS)
            assert values(await rest(results)) == granted
