"""Tests of wills of token or directory users, at a connection point where the user has never logged in."""

import msgspec
import pytest

from cluster.messages import MATCHER, Peer
from cluster.mqtt.packets import Properties, Will
from cluster.users.directory import DirectoryAnswer, Hook
from cluster.users.document import Role, User
from cluster.wire.mqtt_state import MqttState
from tests.support.mqtt.scripted import WILL, Scripted
from tests.support.mqtt.world import MqttWorld
from tests.support.users.tokens import NOW_S, token
from tests.unit.mqtt.guest_wills_support import ROLES, install
from tests.unit.mqtt.kept_sessions_support import HOUR
from tests.unit.users.support import DOCUMENT

REVOKED = {
    "disabled": {"users": {**DOCUMENT.users, "ana": User(role="lamp", disabled=True)}},
    "role removed": {"roles": DOCUMENT.roles},
    "role narrowed": {"roles": {**ROLES, "lamp": Role()}},
    "no guests": {"tokens": None, "hook": None},
    "other terms": {
        "tokens": msgspec.structs.replace(DOCUMENT.tokens, audience="other"),
        "hook": Hook(url="https://other.example/"),
    },
}


def connected(source, user="ana"):
    """Return a simulated cluster, a subscriber, and a device with a will on the other connection point."""
    world = MqttWorld(0, [])
    world.assembly.checker = lambda _: DirectoryAnswer("lamp")
    world.wait(1)
    install(world)
    watcher = Scripted(world, "watcher", 0, "lamp/#", username="boss", password=b"made")
    password = token(sub=user, role="lamp").encode() if source == "tokens" else b"x"
    will = Will("lamp/state", b"offline", 1, True, Properties(will_delay_interval=5))
    device = Scripted(world, "lamp", 1, username=user, password=password, will=will, properties=HOUR)
    assert device.came[0].reason == 0
    return world, watcher, device


@pytest.mark.full(after=1)
@pytest.mark.parametrize("source", ["tokens", "hook"])
@pytest.mark.parametrize("event", ["crashes", "leaves"])
def test_the_will_of_a_guest_outlives_its_connection_point(source, event):
    world, watcher, device = connected(source)
    if event == "crashes":
        world.crash(device.socket[0])
    else:
        world.scale(connection_points=1)
    world.wait(20)
    assert watcher.messages() == [], "the device may still return"
    world.wait(20)
    assert watcher.messages() == WILL


@pytest.mark.full(after=2)
@pytest.mark.parametrize("source", ["tokens", "hook"])
@pytest.mark.parametrize("change", REVOKED)
def test_no_will_for_a_guest_that_may_no_longer_publish(source, change):
    world, watcher, device = connected(source)
    world.crash(device.socket[0])
    install(world, **REVOKED[change])
    world.wait(40)
    assert watcher.messages() == []


def test_a_user_that_is_removed_from_the_file_is_not_taken_for_a_guest():
    world, watcher, device = connected("tokens", "eva")
    world.crash(device.socket[0])
    install(world, users={"boss": DOCUMENT.users["boss"]})
    world.wait(40)
    assert watcher.messages() == []


def test_a_state_that_was_stored_without_a_login_is_read():
    assert msgspec.msgpack.decode(msgspec.msgpack.encode([{}, {}, None, 0]), type=MqttState) == MqttState()


@pytest.mark.parametrize("end", ["drops", "expires"])
def test_the_will_of_a_clean_session_outlives_the_crash_of_a_matcher(end):
    world, watcher, _ = connected("tokens")
    password = token(sub="bo", role="lamp", exp=NOW_S + world.now_ms // 1000 + 2).encode()
    device = Scripted(world, "clean", 1, username="bo", password=password, will=Will("lamp/state", b"offline"))
    assembly, starts = world.assembly, []
    assembly.starter = lambda *start: starts.append(start)
    world.crash(Peer(MATCHER, 0))
    if end == "drops":
        device.drop()
    world.wait(4)
    assert (device.socket, watcher.messages()) == (None, [])
    assembly.spawn(*starts[-1])
    world.wait(3)
    assert watcher.messages() == WILL
