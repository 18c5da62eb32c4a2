"""Home Assistant and Telegraf match each delivered topic against their subscriptions, and drop what they don't find.

Home Assistant does that with paho's `MQTTMatcher`. Telegraf uses the router of Paho's Go client, which compares level
by level, without `$share/GROUP`. Node-RED itself runs in `tests/live/test_mqtt_node.py`.
"""

import re

import pytest
from paho.mqtt.matcher import MQTTMatcher

from cluster.mqtt.packets import Properties, PublishPacket
from tests.support.mqtt.device import Device
from tests.support.mqtt.steps import in_cluster
from tests.unit.mqtt.kept_sessions_support import publish


def home_assistant(subscription, topic):
    matcher = MQTTMatcher()
    matcher[subscription] = True
    return any(matcher.iter_match(topic))


def telegraf(subscription, topic):
    levels = subscription.split("/")[2 if subscription.startswith("$share") else 0 :]
    pattern = "".join({"+": "/[^/]*", "#": "(/.*)?"}.get(level, "/" + re.escape(level)) for level in levels)
    return re.fullmatch(pattern, "/" + topic) is not None


BOTH = [home_assistant, telegraf]
FOUND_BY = {
    "where/no2 > 40/air/#": BOTH,
    "where/no2 > 40 or not (co < 1)/air/28": BOTH,
    'where/unit == "ug%2Fm3"/+/28': BOTH,
    "where/no2%20%3E%2040/#": BOTH,
    "where/* then when no2 > 40 per topic/air/+": BOTH,
    "where/* then show mean(no2)/air/+": BOTH,
    "$share/telegraf/where/no2 > 40/air/#": [telegraf],
    "air/28?no2 > 40": [],
}


def test_which_clients_find_what_is_delivered():
    async def body(_, one, other):
        devices = {text: await Device(4).connect(other, f"c{number}") for number, text in enumerate(FOUND_BY)}
        for text, device in devices.items():
            assert await device.subscribe(text) == (2,)
        await publish(one, b'{"no2": 45, "unit": "ug/m3"}')
        for text, device in devices.items():
            topic, _ = await device.message()
            assert [client for client in BOTH if client(text, topic)] == FOUND_BY[text], text

    in_cluster(body)


@pytest.mark.parametrize(("client_id", "expected"), [("home-assistant", [[1, 2]]), ("nodered5f3a", [[1], [2]])])
def test_overlapping_subscriptions_with_identifiers(client_id, expected):
    async def body(_, one, other):
        device = await Device().connect(other, client_id)
        for identifier, topics in enumerate(("air/#", "air/+"), 1):
            await device.subscribe(topics, properties=Properties(subscription_identifier=(identifier,)))
        await publish(one, b"1", b"2")
        found = []
        while (packet := await device.get(PublishPacket)).payload == b"1":
            found.append(sorted(packet.properties.subscription_identifier))
        assert sorted(found) == expected

    in_cluster(body)
