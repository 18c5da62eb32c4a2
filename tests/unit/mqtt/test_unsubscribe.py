"""A persistent session completes the deliveries that began before their subscription was closed [3.10.4-3]."""

import pytest
from msgspec.structs import replace

from cluster.mqtt.packets import (
    Properties,
    PubackPacket,
    PublishPacket,
    SubscribePacket,
    TopicRequest,
    UnsubscribePacket,
)
from tests.support.mqtt.site import PERSISTENT, Site


def subscribe(text, qos=1):
    return SubscribePacket(1, (TopicRequest(text, qos),), Properties(subscription_identifier=(7,)))


def reading(number, qos=1, **fields):
    return PublishPacket("air/1", b'{"n":%d}' % number, qos, packet_id=number, **fields)


def publications(device):
    return [one for one in device.came if isinstance(one, PublishPacket)]


def resent(device):
    return [replace(one, duplicate=True) for one in publications(device)]


@pytest.mark.parametrize("text", ["air/#", "where/n > 0/air/#", "$share/g/air/+"])
@pytest.mark.parametrize(("qos", "slot"), [(1, 0), (2, 1)])
def test_an_unacknowledged_message_is_resent_after_unsubscribe(text, qos, slot):
    site = Site()
    sensor, first = site.device("sensor"), site.device("phone", **PERSISTENT)
    first.say(subscribe(text, qos))
    sensor.say(reading(1, qos))
    first.say(UnsubscribePacket(2, (text,)))
    sensor.say(reading(2, qos))
    assert len(resent(first)) == 1
    for _ in range(2):
        again = site.device("phone", "other", slot=slot, **PERSISTENT)
        again.say(UnsubscribePacket(2, ("other",)))
        sensor.say(reading(3))
        assert publications(again) == resent(first)


def test_a_closed_subscription_survives_a_crash_and_is_deleted_by_the_last_acknowledgement():
    site = Site()
    first = site.device("phone", **PERSISTENT)
    first.say(subscribe("where/n > 0/air/#"))
    site.device("sensor").say(reading(1))
    first.say(UnsubscribePacket(2, ("where/n > 0/air/#",)))
    site.wait(1)
    site.crash(site.assembly.connection_points()[0])
    site.wait(5)
    again = site.device("phone", **PERSISTENT)
    (message,) = publications(again)
    assert [message] == resent(first)
    again.say(PubackPacket(message.packet_id))
    site.wait(1)
    table = site.assembly.roles[site.assembly.connection_points()[0]].machine.parts.table
    assert table.by_client_id["phone"].durable.mqtt.closed == {}
    assert publications(site.device("phone", **PERSISTENT)) == []


def test_messages_that_were_not_sent_before_unsubscribe_are_discarded():
    site = Site()
    one_at_a_time = {"clean_start": False, "properties": replace(PERSISTENT["properties"], receive_maximum=1)}
    first = site.device("phone", **one_at_a_time)
    first.say(subscribe("air/#"))
    site.device("sensor").say(reading(1), reading(2))
    first.say(UnsubscribePacket(2, ("air/#",)))
    assert [one.payload for one in publications(site.device("phone", **PERSISTENT))] == [b'{"n":1}']


def test_unsubscribing_after_the_reconnect_does_not_cancel_a_pending_retransmission():
    site = Site()
    site.device("phone", **PERSISTENT).say(subscribe("air/#"))
    site.device("sensor").say(reading(1), reading(2))
    again = site.device("phone", clean_start=False, properties=replace(PERSISTENT["properties"], receive_maximum=1))
    again.say(UnsubscribePacket(2, ("air/#",)))
    again.say(PubackPacket(publications(again)[0].packet_id))
    site.wait(1)
    assert [one.payload for one in publications(again)] == [b'{"n":1}', b'{"n":2}']


def test_the_retained_message_of_a_repeated_subscribe_is_resent():
    site = Site()
    site.device("sensor").say(reading(1, retain=True))
    first = site.device("phone", **PERSISTENT)
    first.say(subscribe("air/#"))
    first.say(subscribe("air/#"))
    assert len(resent(first)) == 2
    assert publications(site.device("phone", **PERSISTENT)) == resent(first)


def test_a_clean_start_discards_the_deliveries_of_a_closed_subscription():
    site = Site()
    first = site.device("phone", **PERSISTENT)
    first.say(subscribe("air/#"))
    site.device("sensor").say(reading(1))
    first.say(UnsubscribePacket(2, ("air/#",)))
    assert publications(site.device("phone", "air/#", properties=PERSISTENT["properties"])) == []
    assert publications(site.device("phone", **PERSISTENT)) == []
