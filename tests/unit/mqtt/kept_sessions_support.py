"""The helpers that `test_kept_sessions.py` shares with other test modules."""

from cluster.mqtt.packets import Properties, PubackPacket, PublishPacket
from tests.support.mqtt.device import Device

HOUR = Properties(session_expiry_interval=3600)


async def publish(port: int, *payloads: bytes, qos: int = 1) -> None:
    """Publish to `air/28` and wait for the broker's acknowledgements."""
    sensor = await Device(4).connect(port, "sensor")
    for payload in payloads:
        sensor.send(PublishPacket("air/28", payload, qos, packet_id=1))
        await sensor.get(PubackPacket)
