"""Generates random MQTT packets and converts them to the mqtt5 package's classes for comparison."""

import random
from typing import Any

import mqtt5

from cluster.mqtt import packets
from cluster.mqtt.decoding import REASONS
from cluster.mqtt.packets import NO_PROPERTIES, ConnectPacket, Packet, PacketType, Properties, PublishPacket, Will
from cluster.mqtt.properties import BINARY, BYTE, FOUR, PAIR, STRING, TABLE, TWO, VARIABLE
from cluster.mqtt.reasons import Reason

IMPLIED = {
    "payload_format_indicator": 0,
    "will_delay_interval": 0,
    "session_expiry_interval": 0,
    "request_problem_information": 1,
    "request_response_information": 0,
    "receive_maximum": 65535,
    "topic_alias_maximum": 0,
    "retain_available": 1,
    "wildcard_subscription_available": 1,
    "subscription_identifier_available": 1,
    "shared_subscription_available": 1,
}
"""Default property values, which are never generated because mqtt5 omits them when encoding."""

ALIASES = 10

_HIGHEST = {BYTE: 1, TWO: 65535, FOUR: 2**32 - 1, VARIABLE: 2**28 - 1}

_CONNACK_3 = (0x00, 0x84, 0x85, 0x86, 0x87, 0x88)
"""The reason codes that an MQTT 3.1.1 CONNACK can express."""


def draw_text(rng: random.Random, low: int = 0) -> str:
    return "".join(rng.choice("aZ é€\U0001f426/\"'$?&") for _ in range(rng.randint(low, 20)))


def draw_properties(kind: PacketType, rng: random.Random, *, to_server: bool = True) -> Properties:
    """Return random properties that a packet may have."""
    drawn: dict[str, Any] = {}
    for row in TABLE if rng.random() < 0.7 else ():
        if kind not in row.packets or rng.random() < 0.5:
            continue
        value: Any
        if row.type is STRING:
            value = draw_text(rng, 1)
        elif row.type is BINARY:
            value = rng.randbytes(rng.randint(0, 300))
        elif row.type is PAIR:
            value = tuple((draw_text(rng), draw_text(rng)) for _ in range(rng.randint(1, 3)))
        else:
            high = ALIASES if row.name == "topic_alias" else _HIGHEST[row.type]
            value = rng.choice((max(row.low, 1), high, rng.randint(row.low, high)))
        if row.name == "subscription_identifier":
            if kind is PacketType.PUBLISH and to_server:
                continue
            value = (value,) if kind is PacketType.SUBSCRIBE else (value, 7, value)
        if value != IMPLIED.get(row.name) and (row.name != "topic_alias" or value):
            drawn[row.name] = value
    if "authentication_method" not in drawn:
        drawn.pop("authentication_data", None)
    return Properties(**drawn) if drawn else NO_PROPERTIES


def draw_packet(kind: PacketType, version: int, rng: random.Random, *, to_server: bool) -> Packet:
    """Return a random packet that is valid in this MQTT version."""
    made: Any = getattr(packets, kind.name.capitalize() + "Packet")
    if kind in (PacketType.PINGREQ, PacketType.PINGRESP):
        return made()
    five = version == 5
    properties = draw_properties(kind, rng, to_server=to_server) if five else NO_PROPERTIES
    packet_id = rng.randint(1, 65535)
    reason = Reason(rng.choice(sorted(REASONS.get(kind, (0,))))) if five else Reason.SUCCESS
    if kind is PacketType.PUBLISH:
        qos = rng.randint(0, 2)
        payload = rng.randbytes(rng.choice((0, 1, 30, 200, 20_000)))
        duplicate = qos > 0 and rng.random() < 0.5
        packet_id = packet_id if qos else 0
        return PublishPacket(draw_text(rng, 1), payload, qos, rng.random() < 0.5, duplicate, packet_id, properties)
    if kind is PacketType.CONNECT:
        will = None
        if rng.random() < 0.5:
            of_will = draw_properties(PacketType.WILL, rng) if five else NO_PROPERTIES
            will = Will(draw_text(rng, 1), rng.randbytes(9), rng.randint(0, 2), rng.random() < 0.5, of_will)
        username = draw_text(rng) if rng.random() < 0.5 else None
        return ConnectPacket(
            version=version,
            client_id=draw_text(rng, 1),
            clean_start=rng.random() < 0.5,
            keep_alive=rng.randint(0, 65535),
            username=username,
            password=rng.randbytes(5) if rng.random() < 0.5 and (five or username is not None) else None,
            will=will,
            properties=properties,
        )
    if kind is PacketType.CONNACK:
        reason = reason if five else Reason(rng.choice(_CONNACK_3))
        return made(not reason and rng.random() < 0.5 and version > 3, reason, properties)
    if kind is PacketType.SUBSCRIBE:
        requests = []
        for _ in range(rng.randint(1, 4)):
            options = (rng.random() < 0.5, rng.random() < 0.5, rng.randint(0, 2)) if five else ()
            requests.append(packets.TopicRequest(draw_text(rng, 1), rng.randint(0, 2), *options))
        return made(packet_id, tuple(requests), properties)
    if kind is PacketType.UNSUBSCRIBE:
        return made(packet_id, tuple(draw_text(rng, 1) for _ in range(rng.randint(1, 4))), properties)
    if kind in (PacketType.SUBACK, PacketType.UNSUBACK):
        allowed = sorted(REASONS[kind]) if five else (0, 1, 2, 0x80)
        count = rng.randint(1, 4) if five or kind is PacketType.SUBACK else 0
        return made(packet_id, tuple(Reason(rng.choice(allowed)) for _ in range(count)), properties)
    if kind in (PacketType.DISCONNECT, PacketType.AUTH):
        return made(reason, properties)
    return made(packet_id, reason, properties)


_THEIR_PROPERTIES = {
    "subscription_identifier": "subscription_ids",
    "assigned_client_identifier": "assigned_client_id",
    "request_problem_information": "request_problem_info",
    "request_response_information": "request_response_info",
    "response_information": "response_info",
    "reason_string": "reason_str",
    "receive_maximum": "receive_max",
    "topic_alias_maximum": "topic_alias_max",
    "maximum_qos": "max_qos",
    "user_property": "user_properties",
    "maximum_packet_size": "max_packet_size",
    "subscription_identifier_available": "subscription_id_available",
}

_THEIR_KINDS = {
    "CONNACK": "ConnAck",
    "PUBACK": "PubAck",
    "PUBREC": "PubRec",
    "PUBREL": "PubRel",
    "PUBCOMP": "PubComp",
    "SUBACK": "SubAck",
    "UNSUBACK": "UnsubAck",
    "PINGREQ": "PingReq",
    "PINGRESP": "PingResp",
}


def their_properties(properties: Properties) -> dict[str, Any]:
    """Return the properties that are set, as arguments of mqtt5's classes."""
    given: dict[str, Any] = {}
    for name in properties.__struct_fields__:
        value = getattr(properties, name)
        if value is None or value == ():
            continue
        if name == "maximum_qos":
            value = mqtt5.QoS(value)
        elif name.startswith("request_") or name.endswith("_available"):
            value = bool(value)
        given[_THEIR_PROPERTIES.get(name, name)] = list(value) if type(value) is tuple else value
    return given


def their_packet(packet: Any, kind: PacketType) -> Any:
    """Convert a packet, field by field, to the mqtt5 package's class."""
    name = _THEIR_KINDS.get(kind.name, kind.name.capitalize())
    made = getattr(mqtt5, name + "Packet")
    if kind in (PacketType.PINGREQ, PacketType.PINGRESP):
        return made()
    properties = their_properties(packet.properties)
    if kind is PacketType.PUBLISH:
        return made(
            packet.topic,
            packet.payload,
            qos=mqtt5.QoS(packet.qos),
            retain=packet.retain,
            packet_id=packet.packet_id or None,
            duplicate=packet.duplicate,
            **properties,
        )
    if kind is PacketType.CONNECT:
        will = packet.will
        return made(
            packet.client_id,
            username=packet.username,
            password=packet.password,
            clean_start=packet.clean_start,
            will=will
            and mqtt5.Will(
                will.topic,
                payload=will.payload,
                qos=mqtt5.QoS(will.qos),
                retain=will.retain,
                **their_properties(will.properties),
            ),
            keep_alive=packet.keep_alive,
            **properties,
        )
    if kind is PacketType.SUBSCRIBE:
        filters = [
            mqtt5.TopicFilter(
                one.topic_filter,
                max_qos=mqtt5.QoS(one.qos),
                no_local=one.no_local,
                retain_as_published=one.retain_as_published,
                retain_handling=mqtt5.RetainHandling(one.retain_handling),
            )
            for one in packet.requests
        ]
        identifier = properties.pop("subscription_ids", [None])[0]
        return made(packet.packet_id, filters, subscription_id=identifier, **properties)
    if kind is PacketType.UNSUBSCRIBE:
        return made(packet.packet_id, list(packet.topic_filters), **properties)
    reason = getattr(mqtt5, name + "ReasonCode")
    if kind in (PacketType.SUBACK, PacketType.UNSUBACK):
        return made(packet.packet_id, [reason(one) for one in packet.reasons], **properties)
    if kind is PacketType.CONNACK:
        return made(session_present=packet.session_present, reason_code=reason(packet.reason), **properties)
    if kind in (PacketType.DISCONNECT, PacketType.AUTH):
        return made(reason_code=reason(packet.reason), **properties)
    return made(packet.packet_id, reason_code=reason(packet.reason), **properties)
