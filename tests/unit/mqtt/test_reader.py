"""Tests of MQTT protocol violations and the reason code that each produces."""

import pytest

from cluster.mqtt.encoding import encode, encode_refusal
from cluster.mqtt.packets import (
    BrokenStream,
    ConnackPacket,
    ConnectPacket,
    DisconnectPacket,
    PingreqPacket,
    Properties,
    PublishPacket,
    SubackPacket,
    SubscribePacket,
    TopicRequest,
)
from cluster.mqtt.reader import KnownTopics, PacketReader
from cluster.mqtt.reasons import Reason, ViolationError

MALFORMED, PROTOCOL_ERROR = Reason.MALFORMED_PACKET, Reason.PROTOCOL_ERROR


def logged_in(version: int, **options: int) -> PacketReader:
    reader = PacketReader(**{"packet_bytes": 1000, "topic_aliases": 3, **options})
    assert len(reader.feed(encode(ConnectPacket(version=version, client_id="x"), version))) == 1
    return reader


def packet(first: int, *fields: bytes | int | str) -> bytes:
    """Build a raw packet from bytes, integers (one byte each) and length-prefixed strings."""
    body = b""
    for one in fields:
        if isinstance(one, str):
            body += len(one.encode()).to_bytes(2, "big") + one.encode()
        else:
            body += bytes((one,)) if isinstance(one, int) else one
    return bytes((first, len(body))) + body


ID = b"\0\x07"

BREACHES = [
    # PUBLISH
    (5, packet(0x30, "a/+", 0), MALFORMED, "wildcard"),
    (5, packet(0x30, "a#", 0), MALFORMED, "wildcard"),
    (5, packet(0x30, "", 0), PROTOCOL_ERROR, "neither a topic nor an alias"),
    (4, packet(0x30, ""), PROTOCOL_ERROR, "neither a topic nor an alias"),
    (4, packet(0x30, b"\0\x02\xff\xfe"), MALFORMED, "UTF-8"),
    (4, packet(0x30, "a\0"), MALFORMED, "control character"),
    (4, packet(0x30, "a\x1f"), MALFORMED, "control character"),
    (4, packet(0x30, "a\ufffe"), MALFORMED, "no character"),
    (4, packet(0x30, "a\U0001ffff"), MALFORMED, "no character"),
    (4, packet(0x30, b"\0"), MALFORMED, "within its topic"),
    (4, packet(0x30, b"\0\x05abc"), MALFORMED, "within its topic"),
    (4, packet(0x32, "a"), MALFORMED, "within its packet identifier"),
    (4, packet(0x32, "a", 0, 0), PROTOCOL_ERROR, "identifier 0"),
    (5, packet(0x36, "a", ID, 0), MALFORMED, "QoS 3"),
    (5, packet(0x38, "a", 0), MALFORMED, "duplicate of QoS 0"),
    (5, packet(0x30, "a"), MALFORMED, "within a field"),
    (5, packet(0x30, "a", 9, 1, 1), MALFORMED, "beyond their packet"),
    (5, packet(0x30, "a", 2, 1, 2), PROTOCOL_ERROR, "payload_format_indicator is 2"),
    (5, packet(0x30, "a", 4, 1, 1, 1, 1), PROTOCOL_ERROR, "comes twice"),
    (5, packet(0x30, "a", 2, 4, 1), MALFORMED, "no property 4"),
    (5, packet(0x30, "a", 2, 0x25, 1), PROTOCOL_ERROR, "retain_available does not belong to PUBLISH"),
    (5, packet(0x30, "a", 2, 0x0B, 1), PROTOCOL_ERROR, "subscription identifier"),
    (5, packet(0x30, "a", 6, 8, "b/#"), PROTOCOL_ERROR, "response topic"),
    (5, packet(0x30, "a", 3, 0x23, 0, 0), Reason.TOPIC_ALIAS_INVALID, "topic alias 0"),
    (5, packet(0x30, "a", 3, 0x23, 0, 4), Reason.TOPIC_ALIAS_INVALID, "the highest allowed is 3"),
    (5, packet(0x30, "", 3, 0x23, 0, 2), PROTOCOL_ERROR, "was not introduced"),
    # SUBSCRIBE and UNSUBSCRIBE
    (5, packet(0x82, ID, 0), PROTOCOL_ERROR, "no topic filter"),
    (4, packet(0xA2, ID), PROTOCOL_ERROR, "no topic filter"),
    (5, packet(0x82, ID, 0, "", 0), MALFORMED, "is empty"),
    (5, packet(0xA2, ID, 0, ""), MALFORMED, "is empty"),
    (5, packet(0x82, ID, 0, "a", 3), PROTOCOL_ERROR, "QoS 3"),
    (5, packet(0x82, ID, 0, "a", 0x30), PROTOCOL_ERROR, "retain handling 3"),
    (5, packet(0x82, ID, 0, "a", 0x40), MALFORMED, "reserved"),
    (4, packet(0x82, ID, "a", 4), MALFORMED, "reserved"),
    (5, packet(0x82, ID, 0, "$share/g/a", 4), PROTOCOL_ERROR, "shared subscription"),
    (5, packet(0x82, ID, 4, 0x0B, 1, 0x0B, 1, "a", 0), PROTOCOL_ERROR, "more than one"),
    (5, packet(0x82, ID, 2, 0x0B, 0, "a", 0), PROTOCOL_ERROR, "subscription_identifier is 0"),
    (5, packet(0x82, ID, 3, 0x0B, 0x81, 0, "a", 0), MALFORMED, "longer than it has to be"),
    (5, packet(0x82, ID, 6, 0x0B, b"\x80\x80\x80\x80\x01", "a", 0), MALFORMED, "more than four bytes"),
    (5, packet(0x82, 0, 0, 0, "a", 0), PROTOCOL_ERROR, "identifier 0"),
    (5, packet(0x80, ID, 0, "a", 0), MALFORMED, "flags that are reserved"),
    # Acknowledgements and other packets
    (5, packet(0x40, ID, 0x92), PROTOCOL_ERROR, "PUBACK has the reason 0x92"),
    (5, packet(0x40, ID, 0, 0, 0), MALFORMED, "longer than its fields"),
    (4, packet(0x40, ID, 0), MALFORMED, "longer than its fields"),
    (4, packet(0x62, 1), MALFORMED, "within a field"),
    (5, packet(0x60, ID), MALFORMED, "PUBREL has flags"),
    (5, packet(0xC0, 0), MALFORMED, "longer than its fields"),
    (5, packet(0xE0, 1), PROTOCOL_ERROR, "DISCONNECT has the reason 0x01"),
    (5, packet(0xF0, 0x18), MALFORMED, "within a field"),
    (4, packet(0xF0), PROTOCOL_ERROR, "before MQTT 5"),
    (5, packet(0x20, 0, 0, 0), PROTOCOL_ERROR, "CONNACK must not come from this side"),
    (5, packet(0x00), PROTOCOL_ERROR, "type 0"),
    (5, encode(ConnectPacket(version=5, client_id="x"), 5), PROTOCOL_ERROR, "second CONNECT"),
    (5, b"\xc0\xff\xff\xff\xff\x01", MALFORMED, "more than four bytes"),
    (5, b"\x30\xff\xff\xff\xff\x01", MALFORMED, "more than four bytes"),
]


@pytest.mark.parametrize(("version", "data", "reason", "text"), BREACHES)
def test_a_breach_ends_the_stream_with_its_reason(version: int, data: bytes, reason: Reason, text: str) -> None:
    reader = logged_in(version)
    *before, last = reader.feed(packet(0x30, "a", *([0] if version == 5 else [])) + data + packet(0xC0))
    assert before == [PublishPacket("a", b"")]
    assert isinstance(last, BrokenStream)
    assert text in last.text
    assert last.reason == reason
    told = encode_refusal(last, version, connected=True)
    assert told == (bytes((0xE0, 1, reason)) if version == 5 else b"")


def connect(flags: int, *fields: bytes | int | str, level: int = 4, name: str = "MQTT") -> bytes:
    return packet(0x10, name, level, flags, 0, 10, *fields)


LOGINS = [
    (connect(2, "x", name="MQTU"), MALFORMED, None),
    (connect(2, "x", level=3), Reason.UNSUPPORTED_PROTOCOL_VERSION, b"\x20\2\0\1"),
    (connect(2, 0, "x", level=6), Reason.UNSUPPORTED_PROTOCOL_VERSION, b"\x20\3\0\x84\0"),
    (connect(3, "x"), MALFORMED, b""),
    (connect(0x0A, "x"), MALFORMED, b""),
    (connect(0x22, "x"), MALFORMED, b""),
    (connect(0x1E, 0, "x", 0, "t", "p", level=5), MALFORMED, b"\x20\3\0\x81\0"),
    (connect(0x06, "x", "a/+", "p"), MALFORMED, b""),
    (connect(0x06, "x", "", "p"), MALFORMED, b""),
    (connect(0x06, "x"), MALFORMED, b""),
    (connect(0x42, "x", "secret"), MALFORMED, b""),
    (connect(0x02, "x", "user"), MALFORMED, b""),
    (connect(0x82, "x"), MALFORMED, b""),
    (connect(0x00, ""), Reason.CLIENT_IDENTIFIER_NOT_VALID, b"\x20\2\0\2"),
    (connect(0x02, "x\1"), MALFORMED, b""),
    (connect(0x02, 0, "x\1", level=5), Reason.CLIENT_IDENTIFIER_NOT_VALID, b"\x20\3\0\x85\0"),
    (connect(0x02, 3, 0x21, 0, 0, "x", level=5), PROTOCOL_ERROR, b"\x20\3\0\x82\0"),
    (connect(0x02, 4, 0x16, "d", "x", level=5), PROTOCOL_ERROR, b"\x20\3\0\x82\0"),
]


@pytest.mark.parametrize(("data", "reason", "answer"), LOGINS)
def test_a_login_that_breaks_the_protocol_is_refused(data: bytes, reason: Reason, answer: bytes | None) -> None:
    reader = PacketReader(1000)
    (broken,) = reader.feed(data)
    assert isinstance(broken, BrokenStream)
    assert broken.reason == reason
    if answer is not None:
        assert encode_refusal(broken, reader.version, connected=False) == answer


@pytest.mark.parametrize("data", [b"GET / HTTP/1.1\r\n", b"\x16\x03\x01", packet(0x30, "a"), packet(0xC0), b"\x11"])
def test_nothing_is_sent_to_a_client_that_sends_no_login(data: bytes) -> None:
    (broken,) = PacketReader(1000).feed(data[:1])
    other = "the first packet is no CONNECT: wrong port? This one is for MQTT"
    text = "the client uses TLS, and this port does not" if data[0] == 0x16 else other
    assert broken == BrokenStream(PROTOCOL_ERROR, text, silent=True)
    assert encode_refusal(broken, 0, connected=False) == b""


def test_a_password_alone_is_allowed_from_version_5_on() -> None:
    (packet_,) = PacketReader(1000).feed(connect(0x42, 0, "x", "secret", level=5))
    assert isinstance(packet_, ConnectPacket)
    assert packet_.password == b"secret"


def test_a_packet_over_the_limit_is_refused_at_its_header() -> None:
    for first in (0x30, 0x82):
        reader = logged_in(4, packet_bytes=200)
        assert reader.feed(bytes((first, 0xC5, 0x01)))[:1] == []  # 197 bytes of body and 3 of header
        assert reader.pending == 3
        reader = logged_in(4, packet_bytes=200)
        (broken,) = reader.feed(bytes((first, 0xC6, 0x01)))
        assert broken == BrokenStream(Reason.PACKET_TOO_LARGE, "a packet of 201 bytes was announced, the limit is 200")
        assert reader.pending == 0


def test_a_login_has_a_limit_of_its_own() -> None:
    (broken,) = PacketReader(1 << 20, connect_bytes=100).feed(b"\x10\xff\x01")
    assert isinstance(broken, BrokenStream)
    assert broken.reason == Reason.PACKET_TOO_LARGE


def test_topic_aliases_belong_to_a_connection_and_can_be_changed() -> None:
    reader = logged_in(5)

    def topics(data: bytes) -> list[str]:
        return [one.topic if isinstance(one, PublishPacket) else "-" for one in reader.feed(data)]

    alias = (3, 0x23, 0, 2)
    assert topics(packet(0x30, "a", *alias) + packet(0x30, "", *alias)) == ["a", "a"]
    assert topics(packet(0x30, "b", *alias) + packet(0x30, "", *alias)) == ["b", "b"]
    (broken,) = logged_in(5).feed(packet(0x30, "", *alias))
    assert isinstance(broken, BrokenStream)


def test_known_topics_are_bounded_and_shared(monkeypatch) -> None:
    monkeypatch.setattr("cluster.mqtt.reader._KNOWN_BYTES", 75_000)
    topics = KnownTopics()
    readers = [PacketReader(1000, topics=topics) for _ in range(2)]
    for reader in readers:
        reader.feed(encode(ConnectPacket(version=4, client_id="x"), 4))
        for number in range(510):
            reader.feed(packet(0x30, f"t/{number}"))
            assert len(topics.names) <= 500
    readers[0].feed(encode(PublishPacket("x" * 300, b""), 4))
    assert b"x" * 300 not in topics.names


def test_version_3_1_1_leaves_out_what_it_has_no_place_for() -> None:
    assert encode(SubackPacket(7, (Reason.GRANTED_QOS_1, Reason.NOT_AUTHORIZED)), 4) == b"\x90\4\0\7\1\x80"
    assert encode(ConnackPacket(False, Reason.BANNED, Properties(reason_string="no")), 4) == b"\x20\2\0\5"
    assert encode(ConnackPacket(False, Reason.MALFORMED_PACKET), 4) == b""
    assert encode(DisconnectPacket(Reason.SERVER_BUSY), 4) == b"\xe0\0"
    subscribe = SubscribePacket(7, (TopicRequest("a", 1, no_local=True),))
    assert encode(subscribe, 4) == packet(0x82, ID, "a", 1)
    assert encode(PingreqPacket(), 4) == b"\xc0\0"


def test_a_string_that_mqtt_can_not_carry_is_refused() -> None:
    for one in (
        PublishPacket("x" * 65_536, b""),
        PublishPacket("x", b"", properties=Properties(content_type="é" * 40_000)),
    ):
        with pytest.raises(ViolationError, match="MQTT carries"):
            encode(one, 5)
