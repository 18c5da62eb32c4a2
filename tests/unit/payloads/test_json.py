"""Tests of JSON with broken values, of lists, and of numbers that are sent as text."""

import json

import msgspec
import pytest

from cluster.payloads.reader import PayloadReader
from tests.support.inputs.payloads import read


@pytest.mark.parametrize(
    "broken",
    [
        *("nan", "NaN", "-nan", "inf", "-Infinity", "1e999", "ovf", "-1.#IND", "", "-", "undefined", "N/A", "1.2.3"),
        *("12:30", "9" * 5000, '"\\ud83d"'),
    ],
    ids=lambda one: one[:10],
)
def test_a_broken_value_is_the_only_one_that_is_skipped(broken):
    reader = PayloadReader()
    payload = f'{{"a":"nan, {{x}}","dht":{{"h":{broken},"t":21.5}},"l":[1,{broken or "nan"},3],"z":{broken}}}'
    assert reader.attributes("t", payload.encode()) == {
        "a": "nan, {x}",
        "dht.t": 21.5,
        "l.0": 1,
        "l.2": 3,
        "payload.whole_lists": "",
        "topic": "t",
    }
    assert (reader.losses.skipped, reader.losses.unread) == (3, 0)


@pytest.mark.parametrize(
    "payload",
    [
        '{"t":21.5,"u":"°C"}\0'.encode(),
        '\0{"t":21.5,\0"u":"°C"}\r\n\0\0'.encode(),
        '{"t":21.5,"u":"°C"}\0old 3}'.encode() + b"\xff",
        '{"t":21.5,"u":"°C"}'.encode("utf-8-sig"),
        '{"t":21.5,"u":"°C"}'.encode("utf-16"),
        '{"t":21.5,"u":"°C"}'.encode("utf-16-le"),
        '{"t":21.5,"u":"°C"}'.encode("utf-16-be"),
        '{"t":21.5,"u":"°C"}'.encode("latin-1"),
        '{"t":+21.5,"u":"°C",}'.encode(),
        '{"t":021.50,"u":"°C"}'.encode(),
        "{t: 21.5, 'u': '°C'}".encode(),
    ],
)
def test_odd_bytes_and_spellings(payload):
    assert read(payload) == {"t": 21.5, "u": "°C"}


def test_strings_survive_the_repair():
    payload = b'{"mixed":"\xc3\xa9\x80\xb5","path":"C:\\dir\\n","raw":"a\tb\0",\'q\':\'"it\\\'s"\',"on":True,"no":None}'
    expected = {"mixed": "é€µ", "path": "C:\\dir\n", "raw": "a\tb\0", "q": '"it\'s"', "on": True, "no": None}
    assert read(payload) == expected


@pytest.mark.parametrize(
    ("payload", "value"),
    [
        *[(b"+30.5", 30.5), (b" +030.5\r\n", 30.5), (b"+30", 30), (b"-.5", -0.5), (b"5.", 5.0), (b"30.5\0", 30.5)],
        *[(b"\xef\xbb\xbf30.5", 30.5), (b"ON\0", "ON"), (b"true\0", True), (b"21.5 \xb0C", "21.5 °C")],
        *[(b"007", "007"), (b"+34600123456", "+34600123456"), (b"nan", "nan"), (b"1,5", "1,5"), (b"a|b", "a|b")],
        ("áax1".encode(), "áax1"),  # also a tagged map in CBOR
    ],
)
def test_single_values(payload, value):
    assert read(payload) == {"value": value}


@pytest.mark.parametrize(
    "payload", [b'{"a": 1, "b": 2', b"[12] started", b'{"a": 1 /* x */}', b"\x89PNG\r\n\x1a\n\0\0"]
)
def test_structure_is_not_guessed(payload):
    assert read(payload) == {}


def test_lists_are_reached_by_index():
    payload = {
        "geometry": {"coordinates": [2.17, 41.38]},
        "rx": [{"rssi": -90, "gw": {"id": "g"}}],
        "m": [[1], [], [2]],
    }
    assert read(json.dumps(payload)) == {
        "geometry.coordinates.0": 2.17,
        "geometry.coordinates.1": 41.38,
        "rx.0.rssi": -90,
        "rx.0.gw.id": "g",
        "m.0.0": 1,
        "m.2.0": 2,
        "kittiwake.empty": "m.1[]",
    }
    assert read('{"a":[1],"b":2}', lists=False) == {"b": 2}
    assert read('{"a":[{"t":1},{"t":2}]}', root="a.0") == {"t": 1}


def test_a_long_list_displaces_neither_scalars_nor_short_lists():
    payload = {"wave": list(range(1000)), "f": [{"xy": [1, 2]}], "l.0": "own", "l": ["listed"], "last": {"t": 3}}
    reader = PayloadReader()
    found = reader.attributes("t", json.dumps(payload).encode(), 1)
    assert found.items() >= {"last.t": 3, "f.0.xy.1": 2, "l.0": "own", "wave.247": 247}.items()
    assert (len(found), reader.losses.skipped) == (255, 753)


@pytest.mark.parametrize("publication_bytes", [2048, 4096, 1 << 20])
def test_lists_never_make_a_publication_too_large(publication_bytes):
    payload = json.dumps({"a-long-name" * 9: ["é"] * 150, "t": 1}).encode()
    found = PayloadReader(publication_bytes=publication_bytes).attributes("t", payload)
    assert found["t"] == 1
    assert len(payload) + len(msgspec.msgpack.encode(found)) < min(publication_bytes, 20_000)


@pytest.mark.parametrize("payload", ['[{"t":1,"a":5},{"t":2}]', '{"t":1,"a":5}\n{"t":2}\n'])
def test_a_list_of_readings_gives_the_last_and_each_by_position(payload):
    assert read(payload) == {"t": 2, "0.t": 1, "0.a": 5, "1.t": 2}


def test_name_value_lists_are_reached_by_name():
    payload = '{"metrics":[{"name":"temp","value":"20.5"},{"name":"state","value":"on"}]}'
    assert read(payload).items() >= {"metrics.temp": 20.5, "metrics.state": "on", "metrics.0.value": "20.5"}.items()
    assert read(payload, root="metrics")["temp"] == 20.5
    assert read('{"sensordatavalues":[{"value_type":"SDS_P2","value":"7.30"}]}')["SDS_P2"] == 7.3


def test_numbers_as_text_need_a_setting():
    sent = {"t": " 20.5", "n": "-3", "id": "007", "mac": "12e3", "h": "45 %", "p": "1,5", "x": "1,234", "station": "28"}
    payload = json.dumps(sent)
    assert read(payload) == sent
    assert read(payload, numbers=True) == sent | {"t": 20.5, "n": -3}
    assert read(payload, numbers=["id", "h", "p", "x"]) == sent | {"id": 7, "h": 45, "p": 1.5}
    assert read('{"a":{"b":["1.5"]}}', numbers=True) == {"a.b.0": 1.5}
    assert read('"20.5"', numbers=True) == {"value": 20.5}


@pytest.mark.parametrize(
    "payload",
    [b"\0\0\x005", b"\x005", b"5\0\0\0", b"12\0\0\0\0\0\0", b"BH\0\0", b"\0\0HB", b"A\xbc=q", b"@7\xb333333"],
)
def test_a_binary_number_is_reported_instead_of_being_read_as_text(payload):
    reader = PayloadReader()
    assert (reader.attributes("t", payload), reader.losses.unread) == ({"topic": "t"}, 1)


@pytest.mark.parametrize(
    ("payload", "value"), [(b"5\0", 5), (b"21.5\0\0\0\0", 21.5), (b"21\xb0C", "21°C"), (b"T\xfcr auf!", "Tür auf!")]
)
def test_text_with_the_size_of_a_binary_number(payload, value):
    assert read(payload) == {"value": value}


def test_a_decimal_comma_hides_no_other_value():
    assert read('{"t":21,5,"h":40,"l":[1,5],"p": -0,25}') == {"h": 40, "l.0": 1, "l.1": 5}


@pytest.mark.parametrize("text", ["3e99999", "1e999", "0x1F", "0xFF", "12:30", "1/2", "3k3", "12ab34"])
def test_the_rest_of_an_identifier_is_not_a_unit(text):
    assert read(json.dumps({"a": text, "b": "12 µg/m3", "c": "7m3/h"}), numbers=["a", "b", "c"]) == {
        "a": text,
        "b": 12,
        "c": 7,
    }


@pytest.mark.parametrize("large", [2**64, -(2**63) - 1, 10**23 - 1])
def test_an_integer_of_more_than_64_bits_is_skipped_as_such(large):
    payload = f'{{"e":{{"t":{large}}},"f":1e23}}'.encode()
    assert PayloadReader().attributes("t", payload) == {"f": 1e23, "topic": "t"}
    (one,) = PayloadReader().describe("t", payload)
    assert one.skips == [("e.t", "an integer of more than 64 bits")]
