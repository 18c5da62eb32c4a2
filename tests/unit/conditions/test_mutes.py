"""Which alarms a mute covers, when, and for how long its author may keep it."""

import time

import msgspec
import pytest

from cluster.conditions.definition import scope_of
from cluster.conditions.mutes import Mute, MuteLogin, MuteState
from cluster.conditions.subjects import subject_of
from cluster.config import config_from
from cluster.coordinator.machine import Coordinator
from cluster.coordinator.stored_state import StoredState, decode_state
from cluster.errors import RefusedError
from cluster.messages import OperatorRequest, Persist
from cluster.testing import LocalCluster
from tests.support.conversation import simulated
from tests.support.rules.conditions import HIGH
from tests.unit.conditions.permissions_support import as_user, users

START = {"condition": "c", "condition_scope": "all", "customer": 17, "truck": 1, "district": 1, "key": 1}


@pytest.mark.parametrize(
    ("filter", "per", "device", "terms", "is_muted"),
    [
        ("true", "district", {"truck": 1}, {}, False),
        ("true", "district", {"district": 1}, {}, True),
        ("true", "customer", {"customer": 17, "truck": 1}, {}, False),
        ("true", "truck", {"customer": 17}, {}, True),
        ("truck == 1", "all", {"truck": 1}, {}, True),
        ("truck == 1 or x > 9", "all", {"truck": 1}, {}, False),
        ("true", "truck", {"truck": "1"}, {}, True),
        ("true", "truck", {"truck": "1"}, {"exact": True}, False),
        ("true", "truck", {"truck": True}, {"exact": True}, False),
        ("true", "truck", {"truck": 1.0}, {"exact": True}, True),
        ("true", "truck", {"customer": 17}, {"scope": "tenant"}, False),
        ("true", "customer, truck", {"customer": 17}, {"scope": "tenant"}, True),
        ("true", "customer, truck", {"customer": "17"}, {"scope": "tenant"}, False),
        ("true", "customer, truck", {}, {"scope": "tenant"}, False),
    ],
)
def test_a_mute_covers_only_the_alarms_about_its_device(filter, per, device, terms, is_muted):
    subjects = {"c": subject_of(f"{filter} then when x > 1 per {per}")}
    state = MuteState([Mute("1", "", device, 9, **terms)], subjects=subjects, device_key="truck")
    assert (state.until(START, 0), state.until(START, 9)) == (9 if is_muted else None, None)


def test_a_period_is_muted_only_without_a_gap():
    state = MuteState([Mute("", "c", {}, until_s, from_s=from_s) for from_s, until_s in ((7, 9), (3, 6), (1, 4))])
    periods = (0, 2), (1, 1), (2, 5), (5, 8), (6, 6), (7, 8), (8, 9)
    assert [one for one in periods if state.was_muted(START, *one)] == [(1, 1), (2, 5), (7, 8)]


@simulated
async def test_muting_again_replaces_the_mute_of_the_same_target_without_a_gap():
    async with LocalCluster() as cluster:
        admin, now_s = cluster.admin, time.time()
        await admin.define("c", HIGH)
        first = await admin.mute("c", {"truck": 1}, until_s=now_s + 900)
        others = [
            await admin.mute("c", until_s=now_s + 900),
            await admin.mute("c", {"truck": 2}, until_s=now_s + 900),
            await admin.mute("c", {"truck": 1}, until_s=now_s + 900, scope="tenant"),
        ]
        again = await admin.mute("c", {"truck": "1"}, until_s=now_s + 600)
        state = await admin._mute_state(add=again)  # as after a failover
        assert await admin.mutes() == [*others, again]
        assert [one.until_s for one in state.mutes if one.id == first.id] == [again.from_s]


@pytest.mark.parametrize("how", ["operator", "owner", "with its user"])
@simulated
async def test_a_mute_ends_with_its_condition(how):
    async with LocalCluster(users=users()) as cluster:
        admin, until_s = cluster.admin, time.time() + 900
        async with as_user(cluster, "ana") as client:
            await client.define("ana/c", HIGH)
            mute = await admin.mute("ana/c", until_s=until_s)
            of_device = await admin.mute("", {"truck": 7}, until_s=until_s)
            await client.define("ana/c", HIGH, severity="info", replace=True)
            assert await admin.mutes() == [mute, of_device]
            (removed,) = await admin.conditions()
            if how != "with its user":
                await (admin if how == "operator" else client).undefine("ana/c")
        if how == "with its user":
            await cluster.change_users(users(ana=None))
        created = await admin.define("ana/c", HIGH)
        assert await admin.mutes() == [of_device]
        state, start = await admin._mute_state(), START | {"condition": "ana/c"}
        covering = [state.covering(start, time.time(), (), one["generation"]) for one in (removed, created)]
        assert (list(map(len, covering)), state.until(start, time.time())) == ([1, 0], None)
        with pytest.raises(RefusedError, match="there is no mute"):
            await admin.unmute(mute.id)


def test_no_stored_state_has_a_mute_of_a_condition_that_has_left_the_configuration():
    def saved(instructions):
        return [decode_state(one.memory) for one in instructions if isinstance(one, Persist)]

    first = Coordinator(config_from({"conditions": {"c": HIGH}}), now_ms=0)
    first.start()
    _, instructions = first.ask(OperatorRequest("mutes", msgspec.json.encode({"add": Mute("1", "c", {}, 9)})))
    states = saved(Coordinator(config_from({}), saved(instructions)[-1], now_ms=0, cold=True).start())
    assert {(len(one.conditions), len(MuteState(one.mutes).in_force(0))) for one in states} == {(0, 0)}


def test_a_mute_that_has_outlived_its_condition_in_an_earlier_release_ends_at_the_start():
    stored = StoredState(mutes=[Mute("gone", "c", {}, 9), Mute("device", "", {"truck": 1}, 9)])
    Coordinator(config_from({"conditions": {"c": HIGH}}), stored, now_ms=0, cold=True).start()
    assert [one.id for one in MuteState(stored.mutes).in_force(0)] == ["device"]
    assert not MuteState(stored.mutes[:1]).covering(START, 0, (), stored.conditions["c"].generation)


@pytest.mark.parametrize("entry", [None, {"role": "four"}, {"role": "public"}, {"role": "three", "disabled": True}])
@simulated
async def test_a_mute_ends_with_its_permission_also_if_an_earlier_release_stored_it(entry):
    async def left():
        return [one.id for one in (await cluster.admin._mute_state()).mutes]

    new = Mute("new", "", {}, 9, "ana", scope=scope_of("district == 3"), login=MuteLogin("ana"))
    old = msgspec.structs.replace(new, id="old", device={"truck": 1}, login=None)
    async with LocalCluster(users=users()) as cluster:
        for one in (new, old, Mute("command", "", {}, 9, "root (command line)")):
            await cluster.admin._mute_state(add=one)
        await cluster.change_users(users(bo=None))
        assert await left() == ["new", "old", "command"]
        await cluster.change_users(users(ana=entry))
        assert await left() == ["command"]
        with pytest.raises(RefusedError, match="permission"):
            await cluster.admin._mute_state(add=new)


@pytest.mark.parametrize(("user", "listed"), [("ana", "warnings"), ("boss", "health")])
@simulated
async def test_only_an_operators_paused_condition_fails_the_verdict(user, listed):
    async with LocalCluster(users=users()) as cluster:
        async with as_user(cluster, user) as client:
            await client.define(f"{user}/c", HIGH)
        await cluster.change_users(users(**{user: {"role": "public"}}))
        status = await cluster.admin.status()
        assert [key for key in ("health", "warnings") if "restore the user's" in str(status[key])] == [listed]
