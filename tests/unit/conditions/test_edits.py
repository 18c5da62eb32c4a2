"""An edit of a condition, or of its definer's login, keeps the alarms whose cause still holds."""

import asyncio

import pytest

from cluster.config import Config, FoldingSettings
from cluster.connection_point.conditions import edits
from cluster.connection_point.conditions.running import RECEIVE_WINDOW
from cluster.errors import RefusedError
from cluster.health.verdict import SKIPPED_GAUGE, skipped_by_condition, warnings_in
from cluster.testing import LocalCluster
from cluster.wire.results import SCOPE_ATTRIBUTE
from tests.support.conversation import simulated
from tests.support.rules.conditions import COUNT, HIGH, rest, states_are, take, valid
from tests.unit.conditions.permissions_support import ROLES, as_user, users


async def edits_applied(cluster):
    while any(one["edit_pending"] for one in await cluster.admin.conditions()):
        await asyncio.sleep(0.01)


def events(results):
    return [(one.what, one.per) for one in results]


@simulated
async def test_a_condition_that_is_too_large_to_convert_restarts(monkeypatch):
    monkeypatch.setattr(edits, "KEYS_AT_ONCE", 1)
    async with LocalCluster() as cluster, cluster.connect() as client:
        await client.define("c", HIGH)
        results = await client.subscribe("condition == 'c'")
        await client.publish_many({"station": one, "x": 9} for one in (1, 2))
        await take(results, 2)
        assert "without its state" in (await client.define("c", HIGH.replace("5", "6"), replace=True)).warning
        assert [one.what for one in await take(results, 3)] == ["left", "left", "restarted"]


@simulated
async def test_dead_devices_stay_silent_and_one_that_has_just_died_follows():
    config = Config(folding=FoldingSettings(grace_ms=10))
    async with LocalCluster(config=config) as cluster, cluster.connect() as client:
        await client.define("c", "exists station then silent 1s per station")
        results = await client.subscribe("condition == 'c'")
        await client.publish({"station": 1})
        (first,) = await take(results, 1)
        await client.publish({"station": 2})
        await cluster.admin.define("c", "exists station then silent 1001ms per station", replace=True)
        assert events(await take(results, 1)) == [("silent", 2)]
        assert (await valid(client, "c"))[0].since == first.since


@simulated
async def test_a_new_filter_drops_its_former_keys_although_their_readings_are_in_flight():
    async with LocalCluster() as cluster, cluster.connect() as client, cluster.connect() as device:

        async def flood():
            for _ in range(100):
                sent.append(asyncio.ensure_future(device.publish({"station": 1, "x": 9})))
                await asyncio.sleep(0)

        sent = []
        await client.define("c", f"station < 3 and {HIGH}")
        await client.publish_many({"station": one, "x": 9} for one in (1, 2))
        await rest(results := await client.subscribe("condition == 'c'"))
        await asyncio.gather(flood(), client.define("c", f"station > 1 and {HIGH}", replace=True))
        await asyncio.gather(*sent, client.publish({"station": 3, "x": 9}))
        assert events(await rest(results)) == [("left", 1), ("entered", 3)]


@simulated
async def test_a_narrower_permission_gets_its_own_alarms_and_nothing_of_the_others():
    wide = users() | {"roles": ROLES | {"three": ROLES["three"] | {"receive": "district > 0"}}}
    async with LocalCluster(users=wide) as cluster, as_user(cluster, "ana") as ana, as_user(cluster, "boss") as boss:
        await ana.define("ana/c", HIGH)
        results = await boss.subscribe("condition == 'ana/c'")
        await boss.publish_many({"district": one, "station": one, "x": 9} for one in (3, 4))
        scope = (await take(results, 2))[0].attributes[SCOPE_ATTRIBUTE]
        await cluster.change_users(users())
        found = await take(results, 3)
        assert events(found) == [("left", 3), ("left", 4), ("entered", 3)]
        assert [one.attributes[SCOPE_ATTRIBUTE] == scope for one in found] == [True, True, False]
        await boss.publish({"district": 4, "station": 4, "x": 9})
        assert events(await valid(ana, "ana/c")) == [("entered", 3)]


@pytest.mark.parametrize(("role", "expected"), [("three", {1, 3}), ("four", set())])
@simulated
async def test_a_paused_alarm_publishes_nothing_and_resumes_with_what_holds_and_is_permitted(role, expected):
    async with LocalCluster(users=users()) as cluster, as_user(cluster, "boss") as boss:
        async with as_user(cluster, "ana") as ana:
            await ana.define("ana/c", HIGH)
        results = await boss.subscribe("condition == 'ana/c'")
        await boss.publish_many({"district": 3, "station": one, "x": 9} for one in (1, 2))
        first, _ = await take(results, 2)
        await cluster.change_users(users(ana={"role": "three", "disabled": True}))
        assert {one.attributes["condition_note"] for one in await take(results, 2)} == {"the condition has stopped"}
        await states_are(cluster, "paused")
        flapping = [(2, 9), (2, 0)] * RECEIVE_WINDOW
        await boss.publish_many({"district": 3, "station": one, "x": x} for one, x in [*flapping, (3, 9)])
        await cluster.change_users(users(ana={"role": role}))
        resumed = {one.per: one for one in await take(results, len(expected)) if one.what == "entered"}
        assert resumed.keys() == expected
        assert not expected or resumed[1].since == first.since
        await edits_applied(cluster)
        await boss.publish_many({"district": one, "station": 9, "x": 9} for one in (3, 4))
        assert events(await take(results, 1)) == [("entered", 9)]


@simulated
async def test_a_dead_device_is_silent_again_when_the_definer_is_enabled():
    config = Config(folding=FoldingSettings(grace_ms=10))
    async with LocalCluster(config=config, users=users()) as cluster, as_user(cluster, "boss") as boss:
        async with as_user(cluster, "ana") as ana:
            await ana.define("ana/c", silent="1s", per="station")
        results = await boss.subscribe("condition == 'ana/c'")
        await boss.publish({"district": 3, "station": 1})
        for is_disabled, what in ((False, "silent"), (True, "retired")) * 2:
            await cluster.change_users(users(ana={"role": "three", "disabled": is_disabled}))
            assert events(await take(results, 1)) == [(what, 1)]


@simulated
async def test_undoing_an_edit_restores_the_alarms_whose_cause_still_holds():
    async with LocalCluster() as cluster, cluster.connect() as client:
        await client.define("c", HIGH)
        results = await client.subscribe("condition == 'c'")
        await client.publish_many({"station": one, "x": 9} for one in (1, 2))
        await client.define("c", HIGH.replace("5", "20"), replace=True)
        await take(results, 4)
        await client.publish({"station": 1, "x": 0})
        await client.define("c", HIGH, replace=True)
        assert events(await rest(results)) == [("entered", 2)]


@simulated
async def test_only_an_edit_that_discards_the_state_warns(caplog):
    async with LocalCluster() as cluster, cluster.connect() as client:
        for text, warns in ((HIGH, False), (HIGH.replace("5", "6"), False), (f"{HIGH}, line", True)):
            assert bool((await client.define("c", text, replace=True)).warning) == warns
            assert ("c has restarted without its state" in caplog.text) == warns
            assert ("warning" in await cluster.admin.define("d", text, replace=True)) == warns


@simulated
async def test_a_condition_outlives_the_operator_who_tuned_it():
    async with LocalCluster(users=users(eve={"role": "operator"})) as cluster:
        await cluster.admin.define("c", HIGH)
        async with as_user(cluster, "eve") as eve, as_user(cluster, "ana") as ana, as_user(cluster, "boss") as boss:
            await ana.define("ana/c", HIGH)
            await boss.define("d", HIGH)
            for name in ("ana/c", "c", "d", "own"):
                await eve.define(name, HIGH.replace("5", "6"), replace=True)
        await cluster.change_users(users())
        owners = {one["name"]: one["user"] for one in await cluster.admin.conditions()}
        assert owners == {"ana/c": "", "c": "", "d": "boss"}


@pytest.mark.parametrize("is_admin", [False, True])
@simulated
async def test_a_severity_keeps_the_state_and_a_stale_revision_is_refused(is_admin):
    async with LocalCluster() as cluster, cluster.connect() as client:
        definer, revision = cluster.admin if is_admin else client, (await client.define("c", COUNT)).revision
        results = await client.subscribe("condition == 'c'")
        await client.publish({"station": 1, "x": 9, "condition_severity": "info"})
        await definer.define("c", COUNT, replace=True, severity="critical", if_revision=revision)
        await client.publish({"station": 1, "x": 9})
        found = [(one.attributes["n"], one.attributes.get("condition_severity")) for one in await take(results, 2)]
        assert found == [(1, None), (2, "critical")]
        for code, options in (("changed", {"if_revision": revision}), ("severity", {"severity": "bad"})):
            with pytest.raises(RefusedError) as refusal:
                await definer.define("c", HIGH, replace=True, **options)
            assert refusal.value.code == code
        assert (await client.define("c", HIGH, replace=True)).severity == "critical"


@simulated
async def test_skipped_readings_are_listed_and_health_warns_until_one_is_used():
    async with LocalCluster() as cluster, cluster.connect() as client:
        await client.define("c", HIGH)
        await client.publish_many([{"truck": 1, "x": 9}] * 3)
        while not (listed := (await client.conditions())[0]).skipped:
            await asyncio.sleep(0.05)
        assert (listed.skipped, listed.skipped_reason) == (3, "an attribute of `per` is missing")
        assert [one.name for one in warnings_in(await cluster.admin.status())] == ["c"]
        await client.publish({"station": 1, "x": 0})
        while warnings_in(await cluster.admin.status()):
            await asyncio.sleep(0.05)


def test_the_main_reason_is_not_given_for_all_skipped_readings():
    heartbeats = [{f"{SKIPPED_GAUGE}no key:c": 3}, {f"{SKIPPED_GAUGE}too late:c": 2}]
    assert skipped_by_condition(heartbeats)["c"][:2] == (5, "most often, no key")
