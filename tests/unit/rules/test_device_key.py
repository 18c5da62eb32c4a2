"""`per device(...)` gives every reading the key of its device in the console's list."""

import msgspec
import pytest

from cluster.conditions.publication import ResultLimits, ResultWriter
from cluster.errors import FilterError
from cluster.language.limits import DEFAULT_LIMITS
from cluster.messages import Definition
from cluster.payloads.device_messages import listed_name
from cluster.rules.keys import key_values
from cluster.rules.parser import parse_key, parse_rule
from cluster.users.document import Role
from cluster.users.permission import Permission
from cluster.wire.content import About, Content, content_attributes
from cluster.wire.frames import Facts
from cluster.wire.results import key_text

PER = parse_key("device(customer, station)")
WILL = content_attributes(Content(about=About("will", {"customer": "acme", "station": "a"})), 4096)


@pytest.mark.parametrize(
    ("reading", "key"),
    [
        ({"customer": "acme", "station": "a", "topic": "t"}, ("acme", "a")),
        ({"customer": 7.0, "station": 28}, (7, "28")),
        ({"station": "", "device": "plug", "topic": "t"}, ("", "plug")),
        ({"topic": "spBv1.0/g/DDATA/n/d", "device": "d"}, ("", "g/n/d")),
        ({"customer": "acme", "edge.publisher": "meter"}, ("acme", "meter")),
        ({}, ("", "client")),
        (WILL | {"topic": "a/LWT"}, ("acme", "a")),
    ],
)
def test_the_key_is_the_listed_name(reading, key):
    assert key_values(PER.key(reading, "client")) == key
    assert key_text(key) == listed_name(reading, ("customer", "station"), "client")


@pytest.mark.parametrize(
    ("reading", "receive", "is_granted"),
    [
        ({"customer": "acme", "topic": "a"}, 'customer == "acme"', True),
        ({"customer": "bolt", "topic": "a"}, 'customer == "acme"', False),
        ({"topic": "a"}, "exists customer", False),
        ({"station": "a"}, 'station == "a"', True),
        ({"topic": "a"}, 'station == "a"', False),
        ({"topic": "a"}, 'topic == "a"', False),
    ],
)
def test_access_by_key_needs_the_attribute_in_the_reading(reading, receive, is_granted):
    definition = Definition("warm", "true", f"when temp > 8 per {PER}")
    writer = ResultWriter(definition, ResultLimits(DEFAULT_LIMITS, 100, 1000, 1000, 1000))
    facts = Facts(1, "entered", list(key_values(PER.key(reading, "client"))), 0, 0, 0, False)
    result = writer.write(facts, msgspec.msgpack.encode(reading), 0, 0, "client").payload
    assert Permission("ana", "role", Role(receive=receive)).admits(result) == is_granted


def test_a_report_has_its_devices_name():
    definition = Definition("means", "true", f"show mean(t) every 1m per {PER}")
    writer = ResultWriter(definition, ResultLimits(DEFAULT_LIMITS, 100, 1000, 1000, 1000))
    result = writer.write(Facts(1, "report", ["acme", "a"], 0, 0, 0, False), b"\x80", 0, 0).payload
    assert msgspec.msgpack.decode(result).items() >= {"customer": "acme", "station": "a"}.items()
    assert not Permission("ana", "role", Role(receive='station == "a"')).admits(result)


@pytest.mark.parametrize(
    "rule", ["silent 1m per site, device(station)", "silent 1m per device()", 'silent 1m per device(a) expect ("x")']
)
def test_misuses_are_refused(rule):
    with pytest.raises(FilterError):
        parse_rule(rule, DEFAULT_LIMITS)
