"""Which alarms a mute covers, when, and for how long its author may keep it."""

import msgspec
import pytest

from cluster.conditions.definition import scope_of
from cluster.conditions.mutes import Mute, MuteLogin, MuteState
from cluster.conditions.subjects import subject_of
from cluster.errors import RefusedError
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


@pytest.mark.parametrize("entry", [None, {"role": "four"}, {"role": "public"}, {"role": "three", "disabled": True}])
@simulated
async def test_a_mute_ends_with_its_permission_also_if_an_earlier_release_stored_it(entry):
    async def left():
        return [one.id for one in (await cluster.admin._mute_state()).mutes]

    new = Mute("new", "", {}, 9, "ana", scope=scope_of("district == 3"), login=MuteLogin("ana"))
    old = msgspec.structs.replace(new, id="old", login=None)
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
