"""Tests of MQTT timers on a simulated clock: delayed wills, the maximum keep-alive and the `$SYS` metrics."""

import pytest

from cluster.config import MqttSettings
from cluster.messages import Tick
from cluster.mqtt import packets
from cluster.mqtt.packets import Properties, PublishPacket, TopicRequest, Will
from tests.support.mqtt.scripted import WILL, Scripted
from tests.support.mqtt.world import MqttWorld


@pytest.fixture
def world():
    made = MqttWorld(0, [], MqttSettings(keep_alive_s_max=60))
    made.wait(1)
    return made


def lamp(world, delay_s, expires_s=3600, slot=1):
    will = Will("lamp/state", b"offline", 1, True, Properties(will_delay_interval=delay_s))
    kept = Properties(session_expiry_interval=expires_s)
    return Scripted(world, "lamp", slot, clean_start=False, will=will, properties=kept)


@pytest.mark.parametrize(("delay_s", "expires_s"), [(5, 3600), (3600, 5)])
def test_a_will_comes_after_its_delay_or_with_the_end_of_the_session(world, delay_s, expires_s):
    watcher = Scripted(world, "watcher", 0, "lamp/#")
    lamp(world, delay_s, expires_s).drop()
    world.wait(4)
    assert watcher.messages() == []
    world.wait(3)
    assert watcher.messages() == WILL
    world.wait(7)
    assert watcher.messages() == []
    assert Scripted(world, "late", 0, "lamp/#").messages() == WILL


def test_no_will_if_the_client_is_back_in_time_or_disconnects_cleanly(world):
    watcher = Scripted(world, "watcher", 0, "lamp/#")
    lamp(world, 3).drop()
    back = lamp(world, 0, slot=0)
    world.wait(5)
    back.say(packets.DisconnectPacket())
    world.wait(5)
    assert watcher.messages() == []


@pytest.mark.parametrize("expires_s", [0, 60])
def test_a_clean_start_ends_the_session_and_so_publishes_the_will(world, expires_s):
    watcher = Scripted(world, "watcher", 0, "lamp/#")
    lamp(world, 600).drop()
    Scripted(world, "lamp", 0, properties=Properties(session_expiry_interval=expires_s))
    assert watcher.messages() == WILL


def test_the_will_of_a_replaced_connection_comes_before_what_the_new_one_publishes(world):
    watcher = Scripted(world, "watcher", 0, "lamp/#")
    lamp(world, 0)
    lamp(world, 0, slot=0).say(PublishPacket("lamp/state", b"online", retain=True))
    assert watcher.messages() == [*WILL, ("lamp/state", "online")]
    assert Scripted(world, "late", 0, "lamp/#").messages() == [("lamp/state", "online")]


@pytest.mark.full(after=1)
@pytest.mark.parametrize("delay_s", [0, 5])
@pytest.mark.parametrize("event", ["crashes", "leaves"])
def test_a_will_outlives_its_connection_point(world, event, delay_s):
    watcher = Scripted(world, "watcher", 0, "lamp/#")
    device = lamp(world, delay_s)
    if event == "crashes":
        world.crash(device.socket[0])
    else:
        world.scale(connection_points=1)
    world.wait(20)
    assert watcher.messages() == [], "the device may still return"
    world.wait(20)
    assert watcher.messages() == WILL


def test_a_will_without_a_delay_is_dropped_if_the_client_is_back_right_after_a_crash(world, monkeypatch):
    monkeypatch.setattr("cluster.connection_point.machine.HOUSEKEEPING_MS", 10**9)
    watcher = Scripted(world, "watcher", 0, "lamp/#")
    world.crash(lamp(world, 0).socket[0])
    world.run_until(lambda: len(world.assembly.serving) == 2)
    lamp(world, 0).say(PublishPacket("lamp/state", b"online"))
    assert watcher.messages() == [("lamp/state", "online")]


def test_a_session_that_expires_before_its_connection_point_is_back_in_the_view(world):
    watcher = Scripted(world, "watcher", 0, "lamp/#")
    device = lamp(world, 600, expires_s=1)
    device.say(packets.SubscribePacket(1, (TopicRequest("lamp/set", 1),)))
    peer = device.socket[0]
    world.crash(peer)
    while peer not in world.assembly.roles:
        world.step()
    for _ in range(20):
        world.now_ms += 200
        world.assembly.feed(peer, Tick(world.now_ms))
    world.wait(40)
    assert watcher.messages() == WILL


@pytest.mark.full
def test_the_longest_keep_alive(world):
    clients = [Scripted(world, f"c{asked}", keep_alive=asked) for asked in (0, 60, 600)]
    assert [client.came[0].properties.server_keep_alive for client in clients] == [60, None, 60]
    world.wait(93)
    assert [client.socket for client in clients] == [None] * 3


def test_the_metrics_cover_the_whole_cluster(world):
    everything = Scripted(world, "everything", 1, "#")
    everything.say(PublishPacket("air/1", b"1", retain=True))
    lamp(world, 600).drop()
    crowd = Scripted(world, "crowd", 1, "where/value > 3/$SYS/broker/clients/connected")
    monitor = Scripted(world, "monitor", 0, "$SYS/#")
    world.wait(1)
    assert all(one.retain for one in monitor.came if isinstance(one, PublishPacket))
    first = {topic.removeprefix("$SYS/broker/"): value for topic, value in monitor.messages()}
    assert [first[f"clients/{name}"] for name in ("connected", "disconnected", "total")] == ["3", "1", "4"]
    assert (
        first["publish/messages/received"] == first["publish/messages/sent"] == first["retained messages/count"] == "1"
    )
    assert first["version"].startswith("kittiwake version ")
    assert int(first["uptime"].removesuffix(" seconds")) < 10
    assert min(int(first["bytes/received"]), int(first["bytes/sent"])) > 50

    Scripted(world, "another", 1)
    world.wait(11)
    changed = dict(monitor.messages())
    assert changed["$SYS/broker/clients/connected"] == "4"
    assert "$SYS/broker/version" not in changed
    assert crowd.messages() == [("where/value > 3/$SYS/broker/clients/connected", "4")]
    assert everything.messages() == [("air/1", "1")]


@pytest.mark.full
def test_each_of_very_many_subscriptions_to_the_metrics_has_its_turn():
    world = MqttWorld(0, [], MqttSettings(sys_interval_s=1))
    world.wait(1)
    topics = [f"where/value != 'x{number}'/$SYS/broker/uptime" for number in range(300)]
    monitor = Scripted(world, "monitor", 0, *topics)
    for _ in range(2):
        world.wait(4)
        assert len(dict(monitor.messages())) == len(topics)


@pytest.mark.full(after=1)
@pytest.mark.parametrize("payload", [b"old", b""])
@pytest.mark.parametrize("crashes", [False, True])
def test_a_repeated_retained_message_leaves_a_newer_one_alone(world, payload, crashes):
    first = lamp(world, 600)
    first.say(PublishPacket("t", payload, 2, True, packet_id=1))
    if crashes:
        world.crash(first.socket[0])
    else:
        first.drop()
    world.wait(20)
    Scripted(world, "other").say(PublishPacket("t", b"new", retain=True))
    again = lamp(world, 600, slot=0)
    again.say(PublishPacket("t", payload, 2, True, True, 1))
    again.say(packets.PubrelPacket(1))
    assert again.came[1:] == [packets.PubrecPacket(1), packets.PubcompPacket(1)]
    assert Scripted(world, "late", 0, "t").messages() == [("t", "new")]


@pytest.mark.parametrize("retain", [False, True])
def test_a_message_that_expires_at_once_reaches_only_those_who_are_there(world, retain):
    present, away = Scripted(world, "present", 0, "t"), lamp(world, 600)
    away.say(packets.SubscribePacket(1, (TopicRequest("t", 0),)))
    away.drop()
    present.say(PublishPacket("t", b"now", retain=retain, properties=Properties(message_expiry_interval=0)))
    assert present.came[-1].properties.message_expiry_interval == 0
    assert present.messages() == [("t", "now")]
    assert Scripted(world, "late", 0, "t").messages() == []
    world.wait(2)
    assert lamp(world, 600).messages() == []
