"""Tests that the fast decoder for nested objects gives exactly the general path's attributes and losses."""

import random

import pytest

from cluster.helpers import fast_paths
from cluster.payloads.reader import PayloadReader, PayloadRule

NAMES = [*"aabbccdd", "a.b", "b.c", "0", "value", "room", "ñ", "\\u00f1"]
ODD_NAMES = ["", "topic", "[", "{", "\\u0000content", "\0", "\\ud83d", "n" * 64, "n" * 65, "ñ" * 64, "€" * 43]
VALUES = ["1", "-0", "-0.0", "1.0", "1e2", "true", "false", "null", '"ON"', '"°C"', '"a\\/b\\n"', '"{"']
ODD_VALUES = [
    *map(str, (2**63 - 1, 2**63, 2**64 - 1, 2**64, 10**30, -(2**63), -(2**63) - 1, -(10**30))),
    *("1e999", "NaN", "{}", "{ }", "[]", "[1]", '"\\u0000"', '"\\ud83d"', f'"{"ñ" * 200}"', "", "01"),
]


def random_object(rng, depth):
    def value():
        if rng.random() < (0.35 if depth < 6 else 0):
            return random_object(rng, depth + 1)
        return rng.choice(ODD_VALUES if rng.random() < 0.04 else VALUES)

    names = [rng.choice(ODD_NAMES if rng.random() < 0.05 else NAMES) for _ in range(rng.randint(1, 3))]
    return "{" + ", ".join(f'"{name}": {value()}' for name in names) + "}"


def random_payload(rng):
    payload = random_object(rng, 0).encode()
    if rng.random() < 0.9:
        return payload
    at = rng.randrange(len(payload))
    return rng.choice(
        [b" " + payload, payload + b"\0", payload * 2, payload[:at], payload[:at] + b"\xff" + payload[at:]]
    )


@pytest.mark.parametrize(("attributes", "string_bytes"), [(256, 65_536), (6, 300)])
@pytest.mark.parametrize("rules", [(), (PayloadRule("t/{room}", lists=False),)], ids=["no rule", "rule"])
def test_nested_payloads_are_read_like_any_other(rules, attributes, string_bytes, monkeypatch):
    rng = random.Random(attributes)
    payloads = [random_payload(rng) for _ in range(3000)]
    payloads += [b'{"%b": {"%b": 1}}' % (("𐍈" * 32).encode(), ("𐍈" * n).encode()) for n in (31, 32)]

    def read():
        reader = PayloadReader(rules, attributes, string_bytes)
        return [(one, repr(reader.attributes("t/1", one, 1)), reader.losses.gauges()) for one in payloads]

    fast = read()
    reader = PayloadReader(rules, attributes, string_bytes)
    assert sum(one.rfind(b"{") > 0 and reader._read_nested(one, attributes - 3) is not None for one in payloads) > 300
    monkeypatch.setattr(fast_paths, "ENABLED", False)
    for one, general in zip(fast, read(), strict=True):
        assert one == general
