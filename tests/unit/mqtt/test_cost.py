"""Bounds the work per MQTT message, counted in function calls and disk syncs, which a busy machine cannot disturb."""

import pytest

from cluster.connection_point.journal import Discard, SaveSession
from cluster.messages import ClientConnected, Tick
from cluster.mqtt import plain_delivery
from cluster.mqtt.packets import PubackPacket, SubscribePacket, TopicRequest, UnsubscribePacket
from cluster.wire.codec import encode_frame
from tests.support.cluster import connection_point as sdk
from tests.support.mqtt.many_devices import Fleet
from tests.support.mqtt.steps import acknowledge, publish, with_persistent_subscriber
from tests.unit.mqtt.cost_support import calls_of


def test_calls_per_reading_in_a_batch_of_devices():
    fleet, devices = Fleet(100), range(1, 101)
    for _ in range(12):
        publish(fleet, devices)
    fleet.wait(50)
    assert calls_of(lambda: (publish(fleet, devices), fleet.wait(50))) <= 1850
    assert len(fleet.got(0)) == 1300


@pytest.mark.full
@pytest.mark.parametrize("has_unsubscribed", [False, True])
def test_calls_per_subscriber_of_one_message(has_unsubscribed):
    fleet = Fleet(200)
    if has_unsubscribed:
        for packet in SubscribePacket(1, (TopicRequest("other", 0),)), UnsubscribePacket(2, ("other",)):
            fleet.send(dict.fromkeys(range(1, 201), packet))
            fleet.wait(200)
    fleet.send({number: SubscribePacket(1, (TopicRequest("#", 0),)) for number in range(1, 201)})
    fleet.wait(200)
    publish(fleet, [1])
    assert calls_of(lambda: publish(fleet, [1])) <= 200 * (13 + has_unsubscribed)
    assert {len(fleet.got(number)) for number in range(201)} == {2}


def test_calls_per_message_to_a_persistent_session():
    (fleet, _), devices = with_persistent_subscriber(40), range(1, 41)
    publish(fleet, devices, 1)
    assert acknowledge(fleet) == 40
    fleet.written.clear()
    calls = calls_of(lambda: publish(fleet, devices, 1))
    assert {len(fleet.got(number, PubackPacket)) for number in devices} == {1}
    replies = b"".join(b"\x40\2" + packet.packet_id.to_bytes(2) for packet in fleet.got(0))
    assert len(replies) == 4 * 40
    assert calls + calls_of(lambda: (fleet.send({0: replies}), fleet.settle())) <= 40 * 34


@pytest.mark.parametrize(("attributes", "topic"), [({"topic": "t"}, "t"), ({}, "kittiwake/lab")])
def test_calls_per_sdk_publication_to_a_persistent_session(attributes, topic):
    fleet, _ = with_persistent_subscriber(0)
    fleet.assembly.feed(fleet.peer, ClientConnected(1))

    def send(frame):
        fleet.send({1: encode_frame(frame)})
        fleet.settle()

    send(sdk.hello("lab"))
    send(sdk.publish(1, 40, no2=41, **attributes))
    assert acknowledge(fleet) == 40
    calls = calls_of(lambda: send(sdk.publish(41, 40, no2=42, **attributes)))
    assert [(one.topic, one.payload, one.qos) for one in fleet.got(0)] == [(topic, b'{"no2":42}', 1)] * 40
    assert calls <= 40 * 12


def test_a_batch_of_sdk_publications_is_decoded_once(monkeypatch):
    decoded, decode = [], plain_delivery.decode
    monkeypatch.setattr(plain_delivery, "decode", lambda decoder, data: decoded.append(data) or decode(decoder, data))
    fleet, _ = with_persistent_subscriber(0)
    fleet.assembly.feed(fleet.peer, ClientConnected(1))
    for frame in (sdk.hello("lab"), sdk.publish(1, 40, topic="t", uncached=True)):
        fleet.send({1: encode_frame(frame)})
        fleet.settle()
    assert acknowledge(fleet) == 40
    assert len(decoded) == 1


def test_a_message_to_a_persistent_session_costs_one_disk_sync_and_a_tick_saves_the_last_acknowledgement():
    fleet, stores = with_persistent_subscriber(1)
    for _ in range(10):
        publish(fleet, [1], 1)
        assert acknowledge(fleet) == 1
    disk = fleet.assembly.session_disks[fleet.peer]
    assert (len(stores), len(disk.read().sessions[0].segments)) == (10, 1)
    fleet.wait(200)
    assert (len(stores), len(disk.read().sessions[0].segments)) == (11, 0)


def test_a_busy_process_saves_acknowledgements_with_the_next_readings_or_within_two_ticks():
    fleet, stores = with_persistent_subscriber(1)

    def tick():
        fleet.now_ms += 50
        fleet.assembly.feed(fleet.peer, Tick(fleet.now_ms, is_busy=True))
        fleet.settle()

    for _ in range(5):
        publish(fleet, [1], 1)
        assert acknowledge(fleet) == 1
        tick()
    assert len(stores) == 5
    tick()
    assert [type(write) for write in stores[5].writes].count(Discard) == 1


def test_the_state_of_a_subscriber_is_not_saved_again_for_each_new_publisher_of_a_fleet():
    fleet, stores = with_persistent_subscriber(100)
    for first in range(1, 101, 10):
        publish(fleet, range(first, first + 10), 1)
        assert acknowledge(fleet) == 10
    saves = [any(type(write) is SaveSession for write in store.writes) for store in stores]
    assert saves == 4 * [True] + 6 * [False]


def test_devices_that_only_publish_are_not_summed_every_second_and_a_new_subscription_is_still_counted():
    fleet = Fleet(1000)
    fleet.wait(2000)
    assert calls_of(lambda: fleet.wait(1000)) <= 3900
    fleet.send({number: SubscribePacket(1, (TopicRequest("set", 0),)) for number in range(1, 11)})
    fleet.wait(2000)
    assert fleet.gauges()["subscriptions"] == 11


@pytest.mark.parametrize("receive_maximum", [1, 2, 7])
def test_a_small_window_never_waits_for_a_tick(receive_maximum):
    fleet, _ = with_persistent_subscriber(20, receive_maximum)
    publish(fleet, range(1, 21), 1)
    received = [acknowledge(fleet) for _ in range(20)]
    assert (sum(received), max(received)) == (20, receive_maximum)
