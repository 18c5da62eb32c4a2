"""Behaviour of real devices and bridges that Mosquitto accepts, on a simulated clock."""

import random

import pytest
from msgspec.structs import replace

from cluster.config import MqttSettings
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import (
    NO_PROPERTIES,
    DisconnectPacket,
    Properties,
    PubackPacket,
    PubcompPacket,
    PublishPacket,
    PubrelPacket,
    SubackPacket,
    SubscribePacket,
    TopicRequest,
    UnsubackPacket,
    UnsubscribePacket,
    Will,
)
from cluster.mqtt.reasons import Reason
from tests.support.mqtt.site import PERSISTENT, Firmware, Site
from tests.support.mqtt.steps import send_and_sleep

BRIDGE_STATE = "$SYS/broker/connection/site/state"


@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("session", [{}, PERSISTENT])
def test_a_burst_beyond_the_receive_maximum_arrives_on_one_connection(qos, session):
    site = Site()
    reader, gateway = site.device("reader", "t"), site.device("gateway", slot=1, **session)
    gateway.say(b"".join(encode(PublishPacket("t", b"%d" % n, qos, packet_id=n + 1), 5) for n in range(100)))
    assert reader.messages() == [("t", str(n)) for n in range(100)]
    assert [(one.packet_id, one.reason) for one in gateway.came[1:]] == [(n + 1, 0) for n in range(100)]


@pytest.mark.parametrize(("version", "users"), [(3, False), (4, True), (5, False)])
@pytest.mark.parametrize("session", [{}, PERSISTENT])
def test_a_device_need_not_wait_for_connack(version, users, session):
    site = Site(users=users)
    reader = site.device("reader", "t")
    for n in range(6):  # a persistent session is created, resumed through the other connection point, and resumed
        login = site.login("sensor", version, will=Will("t", b"lost"), **session)
        send_and_sleep(site, login, n % 2, PublishPacket("t", b"%d" % n, n % 3, packet_id=n + 1 if n % 3 else 0))
        site.wait(0)
    assert reader.messages() == [("t", str(n)) for n in range(6)]
    assert site.log == []
    assert sum(site.assembly.roles[one].machine.gauges()["connections"] for one in site.assembly.serving) == 1


@pytest.mark.parametrize(("version", "users"), [(3, False), (4, False), (4, True), (5, False)])
def test_a_bridge_gets_no_echo_and_sees_the_retain_flag(version, users):
    site = Site(users=users)
    lamp = site.device("lamp", slot=1)
    for topics in (("site/#",), ()):  # the options are stored with the session
        bridge = site.device("site", *topics, version=version, is_bridge=True, **PERSISTENT)
        assert bridge.came[0].reason == Reason.SUCCESS
        bridge.say(PublishPacket("site/own", b"1"))
        lamp.say(PublishPacket("site/lamp", b"on", retain=True))
        assert [(one.topic, one.retain) for one in bridge.came if isinstance(one, PublishPacket)] == [
            ("site/lamp", True)
        ]


@pytest.mark.parametrize("session", [{}, PERSISTENT])
def test_a_bridge_reports_its_state_under_sys(session):
    site = Site()
    watcher, other = site.device("watcher", "$SYS/broker/connection/#"), site.device("other", "#")
    bridge = site.device("site", slot=1, will=Will(BRIDGE_STATE, b"0", 1, True), **session)
    bridge.say(PublishPacket(BRIDGE_STATE, b"1", 1, True, packet_id=1))
    bridge.drop()
    site.wait(0)
    assert watcher.messages() == [(BRIDGE_STATE, "1"), (BRIDGE_STATE, "0")]
    assert site.device("late", BRIDGE_STATE).messages() == [(BRIDGE_STATE, "0")]
    assert other.messages() == []


@pytest.mark.full(after=2)
@pytest.mark.parametrize("session", [{}, PERSISTENT])
@pytest.mark.parametrize("kind", ["json", "binary", "accents"])
def test_a_packet_of_the_announced_size_is_delivered_and_retained(kind, session):
    site = Site(users=kind == "json")
    site.device("reader", "trucks/1", **session)
    reader, hub = site.device("reader", "trucks/1", slot=1, **session), site.device("hub", user="truck")
    limit = hub.came[0].properties.maximum_packet_size
    assert limit > 2 << 20
    size = limit - 20
    payload = {
        "json": b'[{"exposes": "%s"}]' % (b"x" * (size - 20)),
        "binary": random.Random(0).randbytes(size),
        "accents": "é".encode() * (size // 2),
    }[kind]
    hub.say(PublishPacket("trucks/1", payload, 1, True, packet_id=1))
    assert replace(hub.came[-1], properties=NO_PROPERTIES) == PubackPacket(1)  # it may say that filters see no values
    for one in (reader, site.device("late", "trucks/1", slot=1)):
        assert one.came[-1].payload == payload


@pytest.mark.full
def test_a_slow_link_may_take_minutes_for_a_packet_and_stall_in_it():
    site = Site()
    reader, modem = site.device("reader", "t"), site.device("modem", version=4, keep_alive=60)
    data = encode(PublishPacket("t", b"x" * 300), 4)
    for at in range(0, len(data), 100):
        site.wait(25)
        modem.say(data[at : at + 100])
    assert reader.messages() == [("t", "x" * 300)]


def test_connect_may_come_late_but_not_never():
    site = Site()
    late, never = Firmware(site, site.login("late")), Firmware(site, site.login("never"))
    connect, _ = late.up.pop(), never.up.pop()
    site.wait(50)
    late.say(connect)
    assert late.came[0].reason == Reason.SUCCESS
    site.wait(12)
    assert (late.socket is None, never.socket is None) == (False, True)
    assert site.log == ["connection refused: a client from 127.0.0.1: no CONNECT within 60000 ms"]


@pytest.mark.parametrize("session", [{}, PERSISTENT])
@pytest.mark.parametrize(
    ("text", "topic"),
    [
        ("house/Door open?", "house/Door open?"),
        ("house/open?/+", "house/open?/a=b"),
        ("house/what?now", "house/what?now"),
        ("house/open??n > 1", "house/open?"),
        ("house/open?/state?n > 1", "house/open?/state"),
        ("?", "?"),
    ],
)
def test_a_question_mark_without_a_filter_is_part_of_the_topic(text, topic, session):
    site = Site()
    reader = site.device("reader", text, **session)
    if session:
        reader = site.device("reader", **session)
    reader.say(UnsubscribePacket(2, (text.partition("?")[0] or "x",)))
    site.device("door").say(PublishPacket(topic, b'{"n":2}'))
    assert reader.messages() == [(topic, '{"n":2}')]


def test_the_filter_suffix_can_be_turned_off():
    site = Site(mqtt=MqttSettings(filter_suffix=False))
    reader = site.device("reader", "get?id=5")
    reader.say(PublishPacket("get", b'{"id":5}'), PublishPacket("get?id=5", b"1"))
    assert reader.messages() == [("get?id=5", "1")]


def test_mqtt_3_1_sets_dup_on_retransmitted_requests():
    def again(packet):
        data = encode(packet, 3)
        return bytes([data[0] | 8]) + data[1:]

    device = Site().device("old", version=3)
    for packet in (SubscribePacket(1, (TopicRequest("t"),)), UnsubscribePacket(2, ("t",)), PubrelPacket(3)):
        device.say(again(packet))
    assert device.came[1:] == [SubackPacket(1, (Reason.SUCCESS,)), UnsubackPacket(2), PubcompPacket(3)]


@pytest.mark.parametrize("users", [False, True])
@pytest.mark.parametrize("stem", ["x" * 125, "x" * 199, "é" * 30_000, "no\u00a0break"], ids=len)
def test_any_client_id_identifies_its_own_session(stem, users):
    site = Site(users=users)
    first = site.device(f"{stem}1", "t", **PERSISTENT)
    assert not site.device(f"{stem}2", **PERSISTENT).came[0].session_present
    first.say(PublishPacket("t", b"1"))
    assert first.messages() == [("t", "1")]
    assert site.device(f"{stem}1", slot=1, **PERSISTENT).came[0].session_present


def test_a_binary_password_is_ignored_without_users():
    assert Site().device("meter", username="meter", password=b"\xff\0").came[0].reason == Reason.SUCCESS


@pytest.mark.parametrize("session", [{}, PERSISTENT])
@pytest.mark.parametrize("reason", [0x00, 0x04, 0x80, 0x98])
def test_only_a_normal_disconnect_discards_the_will(reason, session):
    site = Site()
    watcher = site.device("watcher", "t")
    site.device("lamp", will=Will("t", b"offline"), **session).say(DisconnectPacket(Reason(reason)))
    assert watcher.messages() == ([("t", "offline")] if reason else [])


@pytest.mark.parametrize("is_taken_over", [False, True])
@pytest.mark.parametrize("slot", [0, 1])
def test_a_session_with_expiry_0_ends_with_its_connection(is_taken_over, slot):
    site = Site()
    first = site.device("lamp", "t", clean_start=False)
    if not is_taken_over:
        first.drop()
    second = site.device("lamp", slot=slot, **PERSISTENT)
    assert not second.came[0].session_present
    second.say(PublishPacket("t", b"1"))
    assert second.messages() == []
    assert site.device("lamp", **PERSISTENT).came[0].session_present


def test_a_message_expires_while_it_waits_for_the_receive_maximum():
    site = Site()
    slow = site.device("slow", properties=Properties(receive_maximum=1))
    slow.say(SubscribePacket(1, (TopicRequest("t", 1),)))
    lifetimes = [Properties(message_expiry_interval=seconds) for seconds in (60, 2, 60)]
    packets = [PublishPacket("t", b"%d" % n, 1, packet_id=n + 1, properties=one) for n, one in enumerate(lifetimes)]
    site.device("sensor").say(b"".join(encode(one, 5) for one in packets))
    site.wait(5)
    slow.say(PubackPacket(slow.came[-1].packet_id))
    assert slow.came[-1].payload == b"2"
    assert 53 <= slow.came[-1].properties.message_expiry_interval <= 55


@pytest.mark.parametrize(("qos", "slot", "session"), [(1, 0, {}), (1, 1, {}), (2, 1, PERSISTENT)])
def test_deleting_a_retained_message_under_a_content_permission_succeeds(qos, slot, session):
    site = Site(users=True)
    site.device("roof", user="sensor").say(PublishPacket("air/1", b'{"kind":"air"}', 1, True, packet_id=1))
    watcher, roof = site.device("watcher", "air/1"), site.device("roof", slot=slot, user="sensor", **session)
    assert len(watcher.messages()) == 1
    roof.say(PublishPacket("air/1", b"", qos, True, packet_id=2))
    assert roof.came[-1].reason == Reason.SUCCESS
    assert site.device("late", "air/1").messages() == watcher.messages() == []
    assert site.log[-1].startswith("empty message not delivered: client 'sensor/roof'")
    roof.say(PublishPacket("air/1", b"", qos, True, packet_id=3))  # there is nothing left to delete
    assert roof.came[-1].reason == Reason.NOT_AUTHORIZED


def test_a_refused_deletion_does_not_claim_that_the_message_was_delivered():
    site = Site(users=True)
    site.device("boss").say(PublishPacket("air/1", b"1", 1, True, packet_id=1))
    roof = site.device("roof", slot=1, user="sensor")
    roof.say(PublishPacket("air/1", b"", 1, True, packet_id=2))
    assert roof.came[-1].reason == Reason.NOT_AUTHORIZED
    assert "delivered" not in roof.came[-1].properties.reason_string
    assert site.device("late", "air/1").messages() == [("air/1", "1")]
