"""A real Mosquitto bridges to Kittiwake."""

import pytest

from cluster.mqtt.packets import PubackPacket, PublishPacket, TopicRequest
from tests.support.mqtt.device import Device
from tests.support.mqtt.mosquitto import NEEDED, mosquitto
from tests.support.mqtt.steps import in_cluster


async def publish(device, topic, retain=False):
    device.send(PublishPacket(topic, b"1", 1, retain, packet_id=1))
    await device.get(PubackPacket)


async def until(device, last):
    """Return the topics that the device receives before the topic `last`."""
    topics = []
    while (topic := (await device.message())[0]) != last:
        topics.append(topic)
    return topics


@pytest.mark.full(after=1)
@NEEDED
@pytest.mark.parametrize("settings", [(), ("bridge_protocol_version mqttv31",), ("bridge_protocol_version mqttv50",)])
def test_a_bridge_carries_each_message_once_in_both_directions(settings):
    async def body(_, one, other):
        centre, state = await Device().connect(other, "centre"), await Device().connect(other, "state")
        await publish(centre, "site/before", retain=True)
        await state.subscribe(TopicRequest("$SYS/broker/connection/+/state"))
        with mosquitto("connection site", f"address 127.0.0.1:{one}", "topic site/# both 1", *settings) as port:
            assert (await state.message())[1] == b"1"
            site = await Device().connect(port, "site")
            for device in (site, centre):
                await device.subscribe(TopicRequest("site/#"))
                assert await until(device, "site/before") == []
            # Each side waits for the other's message before it sends. An echo would therefore precede a later message.
            topics = ["site/up", "site/down", "site/up/retained", "site/down/retained", "site/up/end", "site/down/end"]
            for topic in topics:
                await publish(site if "up" in topic else centre, topic, retain="retained" in topic)
                assert [await until(device, topic) for device in (site, centre)] == [[], []]
            for where in (port, one):
                late = await Device().connect(where, "late")
                await late.subscribe(TopicRequest("site/#"))
                retained = sorted([(await late.message())[0] for _ in range(3)])
                assert retained == ["site/before", "site/down/retained", "site/up/retained"]
            await Device.close_all()
        watcher = await Device().connect(other, "state")
        await watcher.subscribe(TopicRequest("$SYS/broker/connection/+/state"))
        while (await watcher.message())[1] != b"0":  # the bridge's will
            pass

    in_cluster(body)
