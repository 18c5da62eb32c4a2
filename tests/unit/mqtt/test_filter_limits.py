"""Tests that the configured filter limits apply to MQTT clients."""

from cluster.config import Config, FilterSettings
from cluster.mqtt.link import MqttLink, MqttSettings
from cluster.mqtt.packets import DisconnectPacket, PublishPacket, SubscribePacket, TopicRequest
from cluster.mqtt.reasons import Reason
from cluster.mqtt.subscribing import Subscribing
from tests.support.mqtt.device import Device
from tests.support.mqtt.steps import in_cluster
from tests.unit.mqtt.kept_sessions_support import HOUR

RAISED = Config(filters=FilterSettings(predicates=100))


def request(predicates):
    return TopicRequest("air?" + " or ".join(f"value == {number}" for number in range(predicates)), 0)


def test_a_filter_may_be_as_large_as_the_configuration_allows():
    async def body(_, one, other):
        device = await Device().connect(one, properties=HOUR)
        assert await device.subscribe(request(80), request(101)) == (Reason.SUCCESS, Reason.TOPIC_FILTER_INVALID)
        device.send(DisconnectPacket())
        await device.ended()
        back = await Device().connect(one, clean_start=False, properties=HOUR)
        back.send(PublishPacket("air", b"80"), PublishPacket("air", b"79"))
        assert await back.message() == ("air", b"79")

    in_cluster(body, config=RAISED)


def test_a_kept_subscription_is_resumed_after_the_limits_were_lowered():
    link = MqttLink()
    before = Subscribing(link, MqttSettings(filters=RAISED.filter_limits))
    before.is_persistent = True
    before.subscribe(SubscribePacket(1, (request(80),)))
    (stored,) = link.to_broker
    after = Subscribing(MqttLink(), MqttSettings())
    after.resume(stored.number, stored.filter)
    assert list(after.by_text) == [request(80).topic_filter]
