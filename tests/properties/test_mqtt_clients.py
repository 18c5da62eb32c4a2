"""A connection point keeps serving other clients, whatever sequence of packets an MQTT client sends."""

import asyncio
import random

import pytest

from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import (
    AuthPacket,
    ConnectPacket,
    DisconnectPacket,
    Packet,
    PingreqPacket,
    Properties,
    PubackPacket,
    PubcompPacket,
    PublishPacket,
    PubrecPacket,
    PubrelPacket,
    SubscribePacket,
    TopicRequest,
    UnsubscribePacket,
    Will,
)
from cluster.mqtt.reasons import Reason
from cluster.testing import LocalCluster
from tests.support.mqtt.device import Device

TOPICS = ("a", "a/b", "$SYS/x", "/", "é/1", "x" * 300, "where/a > 1/b", "kittiwake/1")
FILTERS = (
    *TOPICS,
    "#",
    "+/#",
    "a/+",
    "+/b/#",
    "$share/g/a",
    "$SYS/#",
    "where/* then when a > 1 per topic/#",
    "a?* then nonsense",
    "where/a >/b",
    "where/a > 1/#",
    "a?b=1&c>2",
    "a/#?*",
    "a#",
    "?",
)
PAYLOADS = (b"", b"1", b'{"a": 2, "b": {"c": null}}', b"\xff\0", b"[", b'{"topic":1}', b"x" * 70_000)


def packet(rng: random.Random) -> Packet:
    """Return a random client packet, which may be invalid in the current protocol state."""
    number, qos = rng.randint(1, 4), rng.randrange(3)
    match rng.randrange(14):
        case 0 | 1 | 2 | 3:
            given = Properties(
                topic_alias=rng.choice((None, None, 1, 10, 11)),
                message_expiry_interval=rng.choice((None, 0, 1, 100)),
                user_property=rng.choice(((), (("$where", "a > 1"), ("", "\n")))),
            )
            topic = "" if given.topic_alias and rng.random() < 0.3 else rng.choice(TOPICS)
            retain = rng.random() < 0.3
            return PublishPacket(
                topic, rng.choice(PAYLOADS), qos, retain, qos > 0 and rng.random() < 0.2, number, given
            )
        case 4 | 5 | 6:
            asked = [
                TopicRequest(
                    rng.choice(FILTERS), rng.randrange(3), rng.random() < 0.2, rng.random() < 0.2, rng.randrange(3)
                )
                for _ in range(rng.randint(1, 3))
            ]
            given = Properties(
                subscription_identifier=rng.choice(((), (7,))),
                user_property=rng.choice(((), (("$where", "a > 1"),), (("$where", "a >"),))),
            )
            return SubscribePacket(number, tuple(asked), given)
        case 7:
            return UnsubscribePacket(number, (rng.choice(FILTERS),))
        case 8:
            return rng.choice((PubackPacket, PubcompPacket))(number)
        case 9:
            return PubrecPacket(number, rng.choice((Reason.SUCCESS, Reason.QUOTA_EXCEEDED)))
        case 10:
            return PubrelPacket(number)
        case 11:
            return PingreqPacket()
        case 12:
            return DisconnectPacket(rng.choice((Reason.SUCCESS, Reason.DISCONNECT_WITH_WILL)))
        case _:
            return AuthPacket(Reason.REAUTHENTICATE) if rng.random() < 0.1 else PingreqPacket()


async def converse(rng: random.Random, port: int) -> None:
    """Connect as one of three clients, send random packets, and disconnect in a random way."""
    version = rng.choice((4, 5))
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    login = ConnectPacket(
        version=version,
        client_id=rng.choice(("one", "two", "three")),
        clean_start=rng.random() < 0.4,
        will=rng.choice(
            (None, Will(rng.choice(TOPICS), rng.choice(PAYLOADS[:5]), rng.randrange(3), rng.random() < 0.5))
        ),
        properties=rng.choice((Properties(), Properties(session_expiry_interval=9, receive_maximum=2))),
    )
    said = encode(login, version) + b"".join(encode(packet(rng), version) for _ in range(rng.randint(0, 30)))
    if rng.random() < 0.2:
        place = rng.randrange(len(said))
        said = said[:place] + rng.randbytes(3) + said[place:]
    for at in range(0, len(said), 50_000):
        writer.write(said[at : at + 50_000])
        await asyncio.sleep(0)
    for _ in range(rng.randrange(4)):
        try:
            await asyncio.wait_for(reader.read(1 << 16), 0.01)
        except TimeoutError, OSError:
            break
    writer.transport.abort()


@pytest.mark.full
def test_others_are_served() -> None:
    async def go() -> None:
        troubles: list[object] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: troubles.append(context))
        async with LocalCluster(connection_points=2) as cluster:
            ports = [await cluster.listen_mqtt(connection_point=place) for place in (0, 1)]
            for seed in range(120):
                rng = random.Random(seed)
                await asyncio.gather(converse(rng, ports[0]), converse(rng, ports[1]))
                assert not troubles, (seed, troubles)
            good = [await Device().connect(port, f"good-{port}") for port in ports]
            for device in good:
                await device.subscribe("good")
            good[0].send(PublishPacket("good", b"morning", 1, packet_id=1))
            for device in good:
                assert await device.message() == ("good", b"morning")
            await Device.close_all()

    asyncio.run(go())
