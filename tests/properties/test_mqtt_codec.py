"""MQTT packets round-trip through the codec and the mqtt5 package, and corrupt streams yield a BrokenStream."""

import random

import mqtt5
import pytest

from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import BrokenStream, ConnectPacket, Packet, PacketType, PublishPacket
from cluster.mqtt.reader import PacketReader
from tests.properties.mqtt_packets import ALIASES, draw_packet, their_packet

LIMIT = 1 << 20
SERVER_SENDS = {"CONNACK", "SUBACK", "UNSUBACK", "PINGRESP"}
CLIENT_SENDS = {"CONNECT", "SUBSCRIBE", "UNSUBSCRIBE", "PINGREQ"}
TO_SERVER = [kind.name for kind in PacketType if kind and kind.name not in SERVER_SENDS]
TO_CLIENT = [kind.name for kind in PacketType if kind and kind.name not in CLIENT_SENDS]
CASES = [
    (name, version, to_server)
    for version in (3, 4, 5)
    for to_server, names in ((True, TO_SERVER), (False, TO_CLIENT))
    for name in names
    if version == 5 or (name != "AUTH" and (to_server or name != "DISCONNECT"))
]


def new_reader(version: int, *, to_server: bool, login: bool = True) -> PacketReader:
    """Return a packet reader for one direction. With `login`, a server's reader has already read CONNECT."""
    if not to_server:
        return PacketReader(LIMIT, topic_aliases=ALIASES, version=version)
    reader = PacketReader(LIMIT, topic_aliases=ALIASES)
    if login:
        reader.feed(encode(ConnectPacket(version=version, client_id="x"), version))
    return reader


@pytest.mark.full(after=20)
@pytest.mark.parametrize(("name", "version", "to_server"), CASES)
def test_packets_come_back_as_they_were(name: str, version: int, to_server: bool) -> None:
    rng = random.Random(f"{name} {version}")
    for _ in range(60):
        packet = draw_packet(PacketType[name], version, rng, to_server=to_server)
        reader = new_reader(version, to_server=to_server, login=name != "CONNECT")
        assert reader.feed(encode(packet, version)) == [packet]
        assert reader.pending == 0


@pytest.mark.parametrize(("name", "version", "to_server"), [case for case in CASES if case[1] == 5])
def test_the_mqtt5_package_reads_and_writes_the_same(name: str, version: int, to_server: bool) -> None:
    rng = random.Random(f"mqtt5 {name}")
    kind = PacketType[name]
    for _ in range(60):
        packet = draw_packet(kind, version, rng, to_server=to_server)
        theirs = their_packet(packet, kind)
        written = encode(packet, version)
        assert mqtt5.read(memoryview(written)) == (theirs, len(written))
        reader = new_reader(version, to_server=to_server, login=name != "CONNECT")
        assert reader.feed(theirs.write()) == [packet]


def stream(rng: random.Random, version: int, count: int) -> tuple[list[Packet], bytes]:
    """Return a client's random packets, starting with CONNECT, and their encoding."""
    kinds = [PacketType[name] for name in TO_SERVER[1:] if version == 5 or name != "AUTH"]
    drawn = [draw_packet(PacketType.CONNECT, version, rng, to_server=True)]
    for _ in range(count):
        kind = PacketType.PUBLISH if rng.random() < 0.6 else rng.choice(kinds)
        drawn.append(draw_packet(kind, version, rng, to_server=True))
    return drawn, b"".join(encode(packet, version) for packet in drawn)


@pytest.mark.full
def test_any_slicing_of_a_stream_gives_the_same_packets() -> None:
    rng = random.Random(5)
    for round_ in range(150):
        drawn, data = stream(rng, rng.choice((4, 5)), 12)
        reader = new_reader(5, to_server=True, login=False)
        got: list[object] = []
        at = 0
        steps = (1, 2, 3, 9) if round_ % 2 else (50, 1000, 30_000)
        while at < len(data):
            step = rng.choice(steps)
            got += reader.feed(data[at : at + step])
            at += step
        assert got == drawn
        assert reader.pending == 0


@pytest.mark.full
def test_damaged_streams_end_in_a_broken_stream_and_raise_nothing() -> None:
    rng = random.Random(6)
    broken = 0
    for _ in range(3000):
        _, data = stream(rng, rng.choice((4, 5)), 3)
        damaged = bytearray(data)
        for _ in range(rng.randint(1, 4)):
            at = rng.randrange(min(len(damaged), 200))
            way = rng.randrange(3)
            if way == 0:
                damaged[at] = rng.randrange(256)
            elif way == 1:
                damaged[at:at] = rng.randbytes(rng.randint(1, 6))
            else:
                del damaged[at : at + rng.randint(1, 4)]
        reader = new_reader(5, to_server=True, login=False)
        got = reader.feed(bytes(damaged))
        assert not any(isinstance(packet, BrokenStream) for packet in got[:-1])
        if got and isinstance(got[-1], BrokenStream):
            broken += 1
            assert got[-1].reason >= 0x80
            assert reader.feed(data) == []
            assert reader.pending == 0
    assert broken > 1500


def test_random_bytes_behind_a_login_raise_nothing() -> None:
    rng = random.Random(7)
    for _ in range(5000):
        for version in (4, 5):
            new_reader(version, to_server=True).feed(rng.randbytes(rng.randint(1, 40)))
        new_reader(5, to_server=False).feed(rng.randbytes(rng.randint(1, 40)))


def test_a_reader_holds_no_more_than_one_packet() -> None:
    rng = random.Random(8)
    reader = PacketReader(1000)
    reader.feed(encode(ConnectPacket(version=4, client_id="x"), 4))
    for _ in range(1000):
        packet = PublishPacket("topic", rng.randbytes(rng.randint(0, 980)))
        written = encode(packet, 4)
        at = rng.randint(0, len(written))
        first = reader.feed(written[:at])
        assert reader.pending < 1000
        assert first + reader.feed(written[at:]) == [packet]
