"""An MQTT client has no context, so its subscriptions cannot have `$names`."""

import pytest

from cluster.language.evaluate import evaluate
from cluster.mqtt.packets import NO_PROPERTIES, TopicRequest
from cluster.mqtt.reasons import Reason
from cluster.mqtt.subscription_text import read_subscription
from tests.support.mqtt.device import Device
from tests.support.mqtt.steps import in_cluster


@pytest.mark.parametrize(
    "text", ["where/x > $a/#", "air?true then only x > $a", "$SYS/#?near(value, value, $lat, $lon, 5)"]
)
def test_a_subscription_with_a_name_is_refused(text):
    async def body(_, port, __):
        device = await Device().connect(port, "device")
        reasons = await device.subscribe(TopicRequest(text, 0), TopicRequest("$SYS/broker/version", 0))
        assert (await device.message())[0] == "$SYS/broker/version"
        assert reasons[0] == Reason.TOPIC_FILTER_INVALID

    in_cluster(body)


def test_a_dollar_sign_in_a_filter_of_emqx_is_text():
    assert evaluate(read_subscription("price?unit=$usd", NO_PROPERTIES).filter, {"topic": "price", "unit": "$usd"})
