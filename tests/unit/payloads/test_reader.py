"""Tests of converting real device payloads to filterable attributes, and attributes back to MQTT messages."""

import json
import random

import msgspec
import pytest

from cluster.client.core.attributes import AttributePacker
from cluster.errors import ConfigError
from cluster.mqtt.payloads import PayloadReader, PayloadRule, message_of

DEVICES = [
    (
        "Zigbee2MQTT",
        PayloadRule("zigbee2mqtt/{device...}"),
        "zigbee2mqtt/kitchen/window",
        '{"temperature":27.34,"humidity":44.72,"battery":null}',
        {"device": "kitchen/window", "temperature": 27.34, "humidity": 44.72, "battery": None},
    ),
    (
        "Tasmota",
        None,
        "tele/roof/SENSOR",
        '{"Time":"2019-11-03T19:34:28","BME280":{"Temperature":21.7,"Humidity":66.1},"TempUnit":"C"}',
        {"Time": "2019-11-03T19:34:28", "BME280.Temperature": 21.7, "BME280.Humidity": 66.1, "TempUnit": "C"},
    ),
    (
        "ESPHome",
        PayloadRule("{node}/sensor/{name}/state", value="{name}"),
        "bath/sensor/bath_temperature/state",
        "21.7",
        {"node": "bath", "name": "bath_temperature", "bath_temperature": 21.7},
    ),
    (
        "ESPEasy",
        PayloadRule("home/{room}/analog/{name}", value="{name}"),
        "home/bathroom/analog/brightness",
        "290.00",
        {"room": "bathroom", "name": "brightness", "brightness": 290.0},
    ),
    (
        "NodeMCU",
        None,
        "office/sensor1",
        '{"temperature":23.20,"humidity":43.70}',
        {"temperature": 23.2, "humidity": 43.7},
    ),
    (
        "OwnTracks",
        None,
        "owntracks/tablet/tablet",
        '{"_type":"location","lon":7.21,"lat":46.12,"batt":92,"tst":1700000000,"inregions":["home"]}',
        {"_type": "location", "lon": 7.21, "lat": 46.12, "batt": 92, "tst": 1700000000, "inregions.0": "home"},
    ),
    (
        "AirGradient",
        None,
        "airgradient/readings/ecda3b1eaaaf",
        '{"serialno":"ecda3b1eaaaf","rco2":447,"pm02":7,"atmp":25.87}',
        {"serialno": "ecda3b1eaaaf", "rco2": 447, "pm02": 7, "atmp": 25.87},
    ),
    (
        "rtl_433",
        None,
        "rtl_433/raspi/events",
        '{"time":"2025-01-02 03:04:05","model":"Nexus-TH","id":42,"temperature_C":20.5}',
        {"time": "2025-01-02 03:04:05", "model": "Nexus-TH", "id": 42, "temperature_C": 20.5},
    ),
    (
        "The Things Stack",
        PayloadRule("v3/{app}/devices/{device}/up", root="uplink_message.decoded_payload"),
        "v3/weather@ttn/devices/roof-1/up",
        '{"end_device_ids":{"device_id":"roof-1"},"uplink_message":{"decoded_payload":{"temperature":1.0},'
        '"rx_metadata":[{"rssi":-35}]}}',
        {"app": "weather@ttn", "device": "roof-1", "temperature": 1.0},
    ),
    (
        "ChirpStack",
        None,
        "application/7/device/0102030405060708/event/up",
        '{"deviceInfo":{"deviceName":"roof"},"data":"qg==","rxInfo":[{"rssi":-48}]}',
        {"deviceInfo.deviceName": "roof", "data": "qg==", "rxInfo.0.rssi": -48},
    ),
    (
        "Telegraf",
        None,
        "telegraf/raynor/docker",
        '{"fields":{"field_1":30},"name":"docker","tags":{"host":"raynor"},"timestamp":1458229140}',
        {"fields.field_1": 30, "name": "docker", "tags.host": "raynor", "timestamp": 1458229140},
    ),
    (
        "FIWARE IoT Agent",
        None,
        "/json/4jggokgpepnvsb2uv4s40d59ov/weather/attrs",
        '{"h":"45%","t":"23"}',
        {"h": "45%", "t": "23"},
    ),
    (
        "Shelly",
        None,
        "shellyplus1pm-a8032abe54dc/events/rpc",
        '{"src":"shellyplus1pm","params":{"temperature:0":{"tC":19.8}}}',
        {"src": "shellyplus1pm", "params.temperature:0.tC": 19.8},
    ),
]


@pytest.mark.parametrize(("name", "rule", "topic", "payload", "expected"), DEVICES, ids=[one[0] for one in DEVICES])
def test_devices(name: str, rule: PayloadRule | None, topic: str, payload: str, expected: dict[str, object]) -> None:
    reader = PayloadReader((rule,) if rule else ())
    for _ in range(2):  # the second pass finds the topic in the cache
        found = reader.attributes(topic, payload.encode())
        assert {one: value for one, value in found.items() if one != "topic"} == expected
        assert found["topic"] == topic
    assert reader.losses.skipped == 0
    AttributePacker().pack(found)  # the attributes are also valid in an SDK publication


def attributes(payload: bytes, topic: str = "t") -> dict[str, object]:
    found = PayloadReader().attributes(topic, payload)
    return {name: value for name, value in found.items() if name != "topic"}


@pytest.mark.parametrize(
    ("payload", "expected"),
    [
        (b" 21.7\n", {"value": 21.7}),
        (b"-3", {"value": -3}),
        (b"true", {"value": True}),
        (b'"ON"', {"value": "ON"}),
        (b"ON", {"value": "ON"}),
        (b"offline\r\n", {"value": "offline"}),
        ("45 µg/m³".encode(), {"value": "45 µg/m³"}),
        (b"null", {}),
        (b"", {}),
        (b"  ", {}),
        (b"{}", {}),
        (b"[1, 2]", {"0": 1, "1": 2}),
        (b'{"a": 1', {}),
        (b'{"a": 1e999, "b": 2}', {"b": 2}),
        (b"two\nlines", {}),
        (b"\x00\x01\x02", {}),
        (b"\xff\xfe", {}),
        (b"x" * 257, {}),
        (b"[" * 100_000, {}),
        (b'{"a":{"b":{"c":1}},"a.b.d":2}', {"a.b.c": 1, "a.b.d": 2}),
    ],
)
def test_other_payloads(payload: bytes, expected: dict[str, object]) -> None:
    assert attributes(payload) == expected


def test_a_payload_can_not_pretend_another_topic() -> None:
    payload = b'{"topic":"secret","topic":{"name":"kept"}}'
    found = PayloadReader((PayloadRule("{room}/+"),)).attributes("bath/t", payload)
    assert found == {
        "topic.name": "kept",
        "room": "bath",
        "topic": "bath/t",
    }


def test_what_can_be_no_attribute_is_left_out_and_counted() -> None:
    deep: object = 1
    for _ in range(30):
        deep = {"a": deep}
    for wrong in (2**64, -(2**63) - 1, "é" * 40_000, deep):
        reader = PayloadReader()
        found = reader.attributes("t", json.dumps({"a": wrong, "b": 2}).encode())
        assert found["b"] == 2
        assert "a" not in found
        assert reader.losses.skipped == 1
    reader = PayloadReader()
    found = reader.attributes("t", json.dumps({"é" * 129: 1, "": 2, **{f"n{one}": one for one in range(300)}}).encode())
    assert len(found) == 256
    assert found["topic"] == "t"
    assert reader.losses.skipped == 302 - 254  # the attribute that counts them takes a place
    AttributePacker().pack(found)


def test_random_json_gives_what_a_publication_may_hold() -> None:
    rng = random.Random(1)

    def draw(depth: int) -> object:
        kind = rng.randrange(8 if depth < 5 else 6)
        if kind > 5:
            names = ["a", "b", "topic", "l1", "x" * 300, "é", "", "a.b"]
            return {rng.choice(names): draw(depth + 1) for _ in range(rng.randint(0, 6))}
        return (None, True, rng.randint(-(2**65), 2**65), rng.uniform(-1e300, 1e300), "\ud83d\udc26", [1])[kind]

    reader, packer = PayloadReader(), AttributePacker()
    for _ in range(1000):
        found = reader.attributes("a/b", json.dumps(draw(0)).encode())
        assert msgspec.msgpack.decode(packer.pack(found)) == found
        assert found["topic"] == "a/b"


@pytest.mark.parametrize(
    ("rule", "topic", "applies"),
    [
        ("a/#", "a", True),
        ("a/#", "a/b/c", True),
        ("a/#", "ab", False),
        ("a/+", "a/b", True),
        ("a/+", "a/b/c", False),
        ("{x}/b.c", "a/b.c", True),
        ("{x}/b.c", "a/bxc", False),
        ("{x}", "a/b", False),
        ("{x...}", "a/b", True),
        ("#", "a/b", True),
    ],
)
def test_rules_match_as_topic_filters_do(rule: str, topic: str, applies: bool) -> None:
    found = PayloadReader((PayloadRule(rule, value="hit"),)).attributes(topic, b"1")
    assert ("hit" in found) == applies


def test_the_first_rule_that_matches_counts() -> None:
    reader = PayloadReader((PayloadRule("a/b", value="first"), PayloadRule("a/#", value="second")))
    assert "first" in reader.attributes("a/b", b"1")
    assert "second" in reader.attributes("a/c", b"1")


@pytest.mark.parametrize(
    ("rule", "complaint"),
    [
        (PayloadRule("a/#/b"), "must be the last level"),
        (PayloadRule("{a...}/b"), "must be the last level"),
        (PayloadRule("a+"), "not a\\+"),
        (PayloadRule("a{b}"), "not a{b}"),
        (PayloadRule("{a}/{a}"), "{a} is taken"),
        (PayloadRule("{topic}"), "{topic} is taken"),
        (PayloadRule("{a}", value="{b}"), "value names \\['b'\\]"),
        (PayloadRule("{a}", value=""), "value names nothing"),
    ],
)
def test_a_rule_that_means_nothing_is_refused(rule: PayloadRule, complaint: str) -> None:
    with pytest.raises(ConfigError, match=f"payload rule 1 .*{complaint}"):
        PayloadReader((rule,))


@pytest.mark.parametrize(
    ("published", "topic", "payload"),
    [
        ({"topic": "air/28", "no2": 40.5, "wind.speed": 3}, "air/28", {"no2": 40.5, "wind.speed": 3}),
        ({"no2": 40}, "kittiwake/lab", {"no2": 40}),
        ({"topic": "air/+", "no2": 40}, "kittiwake/lab", {"topic": "air/+", "no2": 40}),
        ({"topic": 7}, "kittiwake/lab", {"topic": 7}),
    ],
)
def test_publications_of_the_sdk_reach_mqtt(
    published: dict[str, object], topic: str, payload: dict[str, object]
) -> None:
    assert message_of(published, "lab") == (topic, json.dumps(payload, separators=(",", ":")).encode())
    # A message that an MQTT client receives and republishes keeps its attributes.
    again = PayloadReader().attributes(*message_of(published, "lab"))
    assert {name: value for name, value in again.items() if name != "topic"} == {
        name: value for name, value in payload.items() if name != "topic"
    }


def test_a_payload_can_t_pretend_to_be_another_one() -> None:
    assert PayloadReader().attributes("a", b'{"\\u0000content": "0@other", "\\u0000content1": "more", "x": 1}') == {
        "topic": "a",
        "x": 1,
    }
