"""Helpers that build payloads and read their attributes."""

import struct

from cluster.language.mixed import MIXED
from cluster.payloads.reader import PayloadReader
from cluster.payloads.rules import PayloadRule


def read(payload, topic="t", content_type=None, **rule):
    """Return a payload's attributes without `topic` and MIXED. The keyword arguments form a rule for all topics."""
    reader = PayloadReader((PayloadRule(**{"topic": "" if "preset" in rule else "#", **rule}),) if rule else ())
    found = reader.attributes(topic, payload.encode() if isinstance(payload, str) else payload, 0, content_type)
    assert found.pop("topic") == topic
    found.pop(MIXED, None)
    return found


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def field(number, value):
    """Encode a Protocol Buffers field by hand, so that the tests do not share the decoder's schema."""
    if isinstance(value, float):
        return (
            varint(number << 3 | 5) + struct.pack("<f", value) if number == 12 else b"\x69" + struct.pack("<d", value)
        )
    if isinstance(value, int):
        return varint(number << 3) + varint(value)
    data = value.encode() if isinstance(value, str) else value
    return varint(number << 3 | 2) + varint(len(data)) + data


METRIC_FIELDS = {"name": 1, "alias": 2, "at": 3, "datatype": 4, "historical": 5, "null": 7, "int": 10, "long": 11}
METRIC_FIELDS |= {"float": 12, "double": 13, "bool": 14, "string": 15, "bytes": 16, "template": 18, "properties": 9}


def metric(**fields):
    return field(2, b"".join(field(METRIC_FIELDS[name], value) for name, value in fields.items()))


def sparkplug(*metrics, at=1_780_000_000_000):
    return field(1, at) + b"".join(metrics) + field(3, 0)
