"""Validation of publication attributes, and parsing of broker addresses."""

import enum
import random
import types
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any

import msgspec
import numpy as np
import pytest

from cluster.client.address import parse_url
from cluster.client.core.attributes import AttributePacker, Limits
from cluster.errors import ConfigError, RejectedError
from cluster.payloads.flattening import flattened


def packed(attributes: Any, limits: Limits | None = None) -> Any:
    packer = AttributePacker(limits, flatten_lists=True)
    first = packer.pack(attributes)
    assert packer.pack(attributes) == first, "the fast way and the slow way differ"
    return msgspec.msgpack.decode(first)


class Level(enum.IntEnum):
    HIGH = 3


class Kind(enum.StrEnum):
    GAS = "gas"


class Name(str):
    pass


def test_plain_values_pass_unchanged() -> None:
    attributes = {
        "station": "Pza. de España",
        "no2": 45.0,
        "count": 7,
        "low": -(2**63),
        "high": 2**64 - 1,
        "valid": True,
        "note": None,
        "empty": "",
        "zero": -0.0,
        "name with spaces, any character ✓": 1,
    }
    assert packed(attributes) == attributes
    assert [type(value) for value in packed(attributes).values()] == [type(value) for value in attributes.values()]
    assert packed({}) == {}


def test_nesting_is_flattened() -> None:
    assert packed({"wind": {"speed": 3.5, "gust": {"max": 9}}, "t": 1}) == {
        "wind.speed": 3.5,
        "wind.gust.max": 9,
        "t": 1,
    }
    assert packed({"wind": {}}) == {"kittiwake.empty": "wind{}"}
    assert packed(types.MappingProxyType({"a": 1})) == {"a": 1}


def test_subclasses_and_numpy_become_plain() -> None:
    found = packed(
        {
            "level": Level.HIGH,
            "kind": Kind.GAS,
            Name("name"): Name("value"),
            "float64": np.float64(1.5),
            "float32": np.float32(0.5),
            "int": np.int16(-7),
            "uint": np.uint64(2**64 - 1),
            "bool": np.bool_(True),
            "str": np.str_("x"),
            "zero dimensions": np.array(4),
        }
    )
    assert found == {
        "level": 3,
        "kind": "gas",
        "name": "value",
        "float64": 1.5,
        "float32": 0.5,
        "int": -7,
        "uint": 2**64 - 1,
        "bool": True,
        "str": "x",
        "zero dimensions": 4,
    }
    assert found["bool"] is True


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (datetime(2025, 6, 1, microsecond=500_000, tzinfo=UTC), 1_748_736_000.5),
        (datetime.fromisoformat("2025-06-01T02:00+02:00"), 1_748_736_000.0),
        (datetime(2025, 6, 1), 1_748_736_000.0),
        (date(2025, 6, 1), "2025-06-01"),
        (Decimal("20.10"), 20.1),
        (Decimal(2**63 + 1), 2**63 + 1),
    ],
)
@pytest.mark.filterwarnings("ignore:a datetime without a time zone")
def test_times_and_decimals_are_converted_also_in_lists(value: Any, expected: Any) -> None:
    assert packed({"a": value, "b": (value,)}) == {"a": expected, "b.0": expected}


@pytest.mark.parametrize(
    "reading",
    [
        {"power": [20, 0], "none": [], "topic": "a/b", "deep": {"grid": [[1, None], [{"x": True}]]}},
        {"m": [{"name": "t", "value": "1.5"}, {"name": "t", "value": 2}, {"key": "at", "value": [1, 2]}]},
        {"sensordatavalues": [{"value_type": "P1", "value": "7.5"}]},
    ],
)
def test_lists_get_the_attributes_of_the_same_payload(reading: Any) -> None:
    expected = flattened(reading).found
    assert packed(reading) == packed(reading, Limits(attributes=len(expected))) == expected


LIMITS = Limits(attributes=3, string_bytes=10, publication_bytes=100)


@pytest.mark.parametrize(
    ("attributes", "says"),
    [
        ({"a": float("nan")}, "'a' is nan, only finite"),
        ({"a": float("-inf")}, "'a' is -inf, only finite"),
        ({"a": np.float64("inf")}, "'a' is inf"),
        ({"a": 2**64}, r"'a' is 18446744073709551616, integers go from -2\*\*63 to 2\*\*64 - 1"),
        ({"a": -(2**63) - 1}, "'a' is -9223372036854775809"),
        ({"a": 10**5000}, "'a' is a int, integers go"),
        ({"a": "x" * 11}, "'a' takes 11 bytes, the limit is 10"),
        ({"a": "é" * 6}, "'a' takes 12 bytes, the limit is 10"),
        ({"a": "\ud800"}, "'a' is not valid UTF-8"),
        ({"a": {1, 2}}, "'a' is a set; values are"),
        ({"a": [1, b"x"]}, "'a.1' is a bytes"),
        ({"a": [1, 2, 3, 4]}, "4 attributes, the limit is 3"),
        ({"a": [{"name": "t", "value": 1}], "b": 1}, "lists exceed the limit of 3 attributes"),
        ({"a": [1], "a.0": 2}, "'a.0' is given twice"),
        ({"a": b"x"}, "'a' is a bytes"),
        ({"a": Decimal("sNaN")}, "'a' is nan"),
        ({"a": Decimal("1e999")}, "'a' is inf"),
        ({"a": 1j}, "'a' is a complex"),
        ({"a": np.array([1])}, "'a' is a ndarray"),
        ({"a": np.longdouble(1)}, "'a' is a longdouble"),
        ({"": 1}, "name is empty"),
        ({"é" * 129: 1}, "longer than 256 bytes"),
        ({"\udfff": 1}, "not valid UTF-8"),
        ({1: 1}, "attribute name 1 is a int"),
        ({None: 1}, "attribute name None is a NoneType"),
        ({"a": {"b": 1}, "a.b": 2}, "'a.b' is given twice"),
        ({"a": 1, "b": 1, "c": 1, "d": 1}, "4 attributes, the limit is 3"),
        ({"a": {str(i): i for i in range(4)}}, "4 attributes, the limit is 3"),
        ({"n" * 100: 1}, "takes 104 bytes, the limit is 100"),
        ([("a", 1)], "not a list"),
        ("text", "not a str"),
    ],
)
def test_refusals_name_the_attribute_and_the_limit(attributes: Any, says: str) -> None:
    packer = AttributePacker(LIMITS, flatten_lists=True)
    for _ in range(2):
        with pytest.raises(RejectedError, match=says):
            packer.pack(attributes)
    assert packer.pack({"a": 1}) == msgspec.msgpack.encode({"a": 1}), "a refusal disturbed the packer"


@pytest.mark.parametrize(
    "value",
    [float("nan"), float("inf"), 2**64, -(2**63) - 1, "x" * 11, "é" * 6, "\ud800", {1}, b"x", 1j, Decimal("inf")],
)
def test_a_known_name_opens_no_short_cut(value: Any) -> None:
    packer = AttributePacker(LIMITS, flatten_lists=True)
    packer.pack({"a": 1, "b": 2})
    with pytest.raises(RejectedError, match="'b' "):
        packer.pack({"a": 1, "b": value})
    with pytest.raises(RejectedError, match="name 1 is"):
        packer.pack({"a": 1, 1: 2})
    assert packer.pack({"b": 2}) == msgspec.msgpack.encode({"b": 2})


def test_what_contains_itself_is_refused() -> None:
    attributes: dict[str, Any] = {}
    attributes["a"] = attributes
    with pytest.raises(RejectedError, match="nested more than 16 deep"):
        AttributePacker().pack(attributes)


def test_the_slow_way_gives_the_same_bytes() -> None:
    rng = random.Random(1)
    values = [None, True, False, 0, -1, 2**63, 2**64 - 1, -(2**63), 0.0, -0.0, 1e308, 5e-324, "", "x", "é", "\x00", "𝄞"]
    for _ in range(500):
        attributes = {f"name {rng.randrange(50)}": rng.choice(values) for _ in range(rng.randrange(12))}
        fast, slow = AttributePacker(), AttributePacker()
        fast.pack(attributes)
        assert fast.pack(attributes) == slow.pack(types.MappingProxyType(attributes))
        assert msgspec.msgpack.decode(fast.pack(attributes)) == attributes


def test_known_names_stay_bounded() -> None:
    packer = AttributePacker()
    for number in range(10_000):
        packer.pack({f"name {number}": number})
    assert len(packer._known) <= 4096


def test_addresses() -> None:
    assert parse_url("kittiwake://localhost") == [("localhost", 7400)]
    assert parse_url("localhost:7401") == [("localhost", 7401)]
    assert parse_url("[::1]:80,b") == [("::1", 80), ("b", 7400)]
    assert parse_url("kittiwake://a:1,b:65535/") == [("a", 1), ("b", 65535)]
    assert parse_url("kittiwake://[::1]:80,[fe80::1]") == [("::1", 80), ("fe80::1", 7400)]


@pytest.mark.parametrize(
    "url",
    [
        "http://localhost",
        "kittiwake://",
        "kittiwake://a,",
        "kittiwake://a:",
        "kittiwake://a:0",
        "kittiwake://a:65536",
        "kittiwake://a:-1",
        "kittiwake://a:٣",
        "kittiwake://a:1:2",
        "kittiwake://:80",
        "kittiwake://[::1",
        "kittiwake://[::1]80",
        "kittiwake://a/path",
        "kittiwake://user@a",
    ],
)
def test_bad_addresses_are_shown(url: str) -> None:
    with pytest.raises(ConfigError, match="address"):
        parse_url(url)
