"""Tests of `split`, and of what the reader reports about values that filters cannot see."""

import json
import random

import cbor2
import pytest

from cluster.client.core.attributes import AttributePacker
from cluster.language import normal_matches, parse
from cluster.language.mixed import matches_every_reading
from cluster.payloads import unread
from cluster.payloads.decoded import CUT, READINGS_MAX
from cluster.payloads.devices import DeviceTable
from cluster.payloads.reader import PayloadReader
from cluster.payloads.rules import PayloadRule
from tests.support.inputs.payloads import metric, read, sparkplug

AT = 1_772_359_200
TWO = [{"id": "a", "t": 90, "time": AT}, {"id": "b", "t": 20, "time": AT + 1}]


def encoded(payload):
    return payload if type(payload) is bytes else (payload if type(payload) is str else json.dumps(payload)).encode()


def splitting(**rule):
    return PayloadReader((PayloadRule(**{"topic": "#", **rule}),))


def split(payload, **rule):
    reader = splitting(**rule)
    found = reader.readings("t", encoded(payload))
    assert found == reader.readings_again("t", encoded(payload), None, "", {})
    assert {one.pop("topic") for one in found} == {"t"}
    return found


@pytest.mark.parametrize(
    ("payload", "expected"),
    [
        (TWO, TWO),
        (cbor2.dumps(TWO), TWO),
        ("\n".join(map(json.dumps, TWO)), TWO),
        ("".join(map(json.dumps, TWO)), TWO),
        (f"m,id=a t=90i {AT}\nm,id=b t=20i {AT + 1}", [one | {"measurement": "m"} for one in TWO]),
        ("t|1#t|2", [{"t": 1}, {"t": 2}]),
        ([{"a": {"b": [1]}, "topic": "x"}, 5], [{"a.b.0": 1}, {"value": 5}]),
        (
            [{"bn": "a:", "bt": AT, "n": "t", "v": 1}, {"n": "h", "v": 2}, {"bn": "b:", "n": "t", "v": 3, "t": 5}],
            [{"device": "a", "t": 1, "h": 2, "time": AT}, {"device": "b", "t": 3, "time": AT + 5}],
        ),
        (
            [{"n": "t", "v": 1, "t": -30}, {"n": "t", "v": 2}, {"n": "t", "v": 3}],
            [{"t": 1, "time_offset": -30}, {"t": 2}, {"t": 3}],
        ),
        ({"t": 1, "list": [2]}, [{"t": 1, "list.0": 2}]),
        ([40.4, -3.7], [{"0": 40.4, "1": -3.7}]),
        ([TWO[0]], TWO[:1]),
        ([{"name": "t", "value": 1}], [{"t": 1, "0.name": "t", "0.value": 1}]),
        ([{"name": "t", "value": 1}] * 2, [{"name": "t", "value": 1, "t": 1}] * 2),
        ([{"n": "t", "v": 1, "t": -30}], [{"t": 1, "time_offset": -30}]),
        ("21.70", [{"value": 21.7}]),
        *((nothing, [{}]) for nothing in (b"", b"[{}]", b"null", b"\xff\xd8\xff\xe0")),
    ],
)
def test_each_reading_has_its_own_attributes(payload, expected):
    assert split(payload) == expected


def test_readings_share_the_envelope_but_keep_their_own_time_and_device():
    rule = PayloadRule("log/{site}", root="data", attributes={"logger": "id", "time": "ts"}, split=True)
    reader = PayloadReader((rule,), devices=DeviceTable("probe", {"a": {"room": 1}, "b": {"room": 2}}))
    payload = encoded({"id": "x", "ts": AT + 9, "data": [{"probe": "a", "ts": AT}, {"probe": "b"}]})
    common = {"logger": "x", "site": "s", "topic": "log/s"}
    assert reader.readings("log/s", payload) == [
        {"probe": "a", "room": 1, "ts": AT, "time": AT, **common},
        {"probe": "b", "room": 2, "ts": AT + 9, "time": AT + 9, **common},
    ]


def test_a_preset_does_not_show_one_reading_the_others():
    event = {"time": "2026-03-01T11:00:00Z", "fCnt": 7, "object": {"log": TWO}}
    first, _ = split(event, preset="chirpstack", root="object.log")
    assert first == TWO[0] | {"fCnt": 7}


def test_a_batch_of_telegraf_in_json_is_split():
    metrics = [{"tags": {"host": "a"}, "fields": {"t": t}, "timestamp": AT + t} for t in (1, 2)]
    found = split({"metrics": metrics}, preset="telegraf")
    assert [(one["station"], one["fields.t"], one["time"]) for one in found] == [("a", 1, AT + 1), ("a", 2, AT + 2)]


def test_a_list_of_devices_is_no_batch_of_readings():
    reader = PayloadReader((PayloadRule(preset="zigbee2mqtt"),))
    assert len(reader.readings("zigbee2mqtt/bridge/devices", encoded(TWO))) == 1


@pytest.mark.parametrize(
    ("payload", "rule", "text", "expected"),
    [
        (TWO, {}, "t > 10", True),
        (TWO, {}, "t < 50", False),
        ([{"m": {"c": "x", "t": t}} for t in range(400)], {}, 'm.c == "x"', True),
        ([{"m": {"c": "x", "t": t}} for t in range(400)], {}, "m.t > 0", False),
        ([{"secret": 1}, {"t": 1}], {}, "missing secret", False),
        ([{"t": 1}] * 6000 + [{"secret": 1}] + [{"t": 1}] * 6000, {}, "missing secret", False),
        ([{"on": 1}, {"on": True}], {}, "on == true", False),
        ([{"to": ["a"]}, {"to": ["b"]}], {}, 'any(to) == "b"', False),
        (TWO, {"attributes": {"station": "id"}}, 'station == "b"', False),
        ([one | {"station": "b"} for one in TWO], {"attributes": {"station": "id"}}, 'station == "b"', False),
        (TWO, {"topic": "{id}", "attributes": {"station": "id"}}, 'id == "t" and station == "t"', True),
        (TWO, {}, 'owner == "bea"', False),
        ([TWO[1], TWO[1] | {"t": 5}], {}, 'owner == "bea"', True),
    ],
)
def test_a_permission_must_hold_for_every_reading_of_a_whole_message(payload, rule, text, expected):
    devices = DeviceTable("id", {"a": {"owner": "ana"}, "b": {"owner": "bea"}})
    reader = PayloadReader((PayloadRule(**{"topic": "#", "split": False, **rule}),), devices=devices)
    [found], form = reader.readings("t", encoded(payload)), parse(text).normal_form
    assert normal_matches(form, found), "the newest reading must match"
    assert matches_every_reading(form, found) == expected


def test_a_broken_line_costs_only_its_own_reading():
    reader = splitting()
    assert reader.readings("t", b'{"t":1}\n{"t":\n{"t":3}\n{"t":4') == [
        {"topic": "t", **one} for one in ({CUT: 2}, {"t": 1}, {"t": 3})
    ]
    assert reader.losses.skipped == 2


@pytest.mark.parametrize(
    ("payload", "rule", "reason"),
    [
        ([{"t": 1}] * (READINGS_MAX + 1), {}, "more than 5,000 readings"),
        ("m t=1\n" * (READINGS_MAX + 1), {}, "more than 5,000 readings"),
        ("m t=1\n" * 50_000, {}, "larger than 256 KiB"),
        ({"id": "x" * 60_000, "d": [1] * 100}, {"root": "d", "attributes": {"id": "id"}}, "more than 4 MiB"),
    ],
    ids=["list", "lines", "large", "repeated envelope"],
)
def test_a_message_beyond_the_limits_stays_whole(payload, rule, reason):
    reader = splitting(**rule)
    assert reader.readings("t", encoded(payload)) == [splitting(**rule).attributes("t", encoded(payload))]
    assert any(reason in one for one in reader.losses.take_notices())
    assert len(split([{"t": 1}] * READINGS_MAX)) == READINGS_MAX


@pytest.mark.parametrize("start", [b"%PDF-1.7\n%\xe2\xe3\xcf\xd3\n1 0 obj\n", b"ftypheic" * 2, b"\xff" * 16])
def test_a_large_binary_file_exceeds_no_limit_of_a_format(start):
    reader = splitting()
    assert reader.readings("t", start + random.Random(0).randbytes(300_000)) == [{"topic": "t"}]
    assert not any("KiB" in one for one in reader.losses.take_notices())


@pytest.mark.full(after=1)
@pytest.mark.parametrize("rule", [{}, {"root": "d"}, {"root": "0.d", "numbers": True}, {"preset": "chirpstack"}])
def test_damaged_payloads_give_valid_readings(rule):
    rng, reader = random.Random(1), splitting(**rule)
    documents = [TWO, {"d": TWO, "object": TWO}, [{"d": [1, [2], None]}], [{"bn": "a", "n": "t", "v": 1, "t": -1}] * 2]
    samples = [*map(encoded, documents), *map(cbor2.dumps, documents), b'{"d":[1]}\n{"d":2}', b"m t=1\nm,a=b t=2 5"]
    samples.append(sparkplug(metric(name="t", int=1, historical=True, at=5), metric(alias=1, int=2)))
    for _ in range(1000):
        payload = bytearray(rng.choice(samples))
        for _ in range(rng.randrange(3)):
            payload[rng.randrange(len(payload))] = rng.choice((rng.randrange(256), *b'"0 \n'))
        topic = rng.choice(("t", "spBv1.0/g/NDATA/n"))
        found = reader.readings(topic, bytes(payload))
        assert found == [one.attributes for one in reader.describe(topic, bytes(payload))]
        assert all(map(AttributePacker().pack, found))


def test_a_message_that_stays_whole_is_reported_once_per_topic(monkeypatch):
    monkeypatch.setattr(unread, "TOPICS_LOGGED", 2)
    reader = PayloadReader()
    for topic in "aabc":
        assert [one["t"] for one in reader.readings(topic, encoded(TWO * 2501))] == [20]
    first, last = (one for one in reader.losses.take_notices() if "delivered whole" in one)
    assert first.startswith("topic 'a': a payload has more than 5,000 readings")
    assert "further topics" in last
    assert [one["count"] for one in reader.losses.report()["incomplete"] if "whole" in one["problem"]] == [1, 1, 2]


def test_a_cut_list_is_marked_counted_and_logged():
    reader = PayloadReader()
    found = reader.attributes("t", encoded({"id": 1, "samples": list(range(300))}))
    assert len(found) == 256
    assert found[CUT] == reader.losses.skipped == 300 - sum(name.startswith("samples.") for name in found)
    assert "'samples' is beyond the limits" in reader.losses.take_notices()[0]
    assert CUT not in read('{"t": 1, "h": nan}')


@pytest.mark.parametrize(
    ("payload", "rule", "name", "others"),
    [
        (TWO, {}, "t", {"1.t"}),
        ("t|1#t|2", {}, "t", {"1.t", "value"}),
        ("temp value=1", {"format": "influx"}, "temp", {"value"}),
        ([{"n": "y", "u": "lat", "v": 40.1}], {"split": True}, "lat", {"y"}),
        ({"m": [{"name": "t", "value": "1.5"}]}, {}, "m.t", {"m.0.value"}),
        ({"d": {"a": 1}, "gps": {"lat": 1, "lon": 2}}, {"root": "d"}, "lon", {"gps.lon"}),
        ({"object": {"lat": "40.5", "lng": 3}}, {"preset": "chirpstack"}, "lon", {"lng", "object.lng"}),
        ({"a": 1, "b": 1}, {}, "a", None),
    ],
)
def test_names_that_share_a_value(payload, rule, name, others):
    (one,) = PayloadReader((PayloadRule("#", **{"split": False, **rule}),)).describe("t", encoded(payload))
    assert one.shared.get(name) == others


def test_the_description_names_skipped_values():
    (one,) = PayloadReader().describe("t", b'{"t": 1, "h": nan}')
    assert (one.skipped, one.skips) == (1, [("h", "broken or binary")])


def test_zigbee2mqtt_actions_are_no_stations():
    assert "station" not in read("single", "zigbee2mqtt/button/action", preset="zigbee2mqtt")


def test_only_an_undated_text_of_the_same_source_is_a_label():
    first = [{"bn": "a", "bt": AT, "n": "room", "vs": "hall"}, {"n": "battery", "v": 87, "u": "%"}]
    later = [{"n": "door", "vs": "open", "t": 1}, {"n": "t", "v": 2, "t": 2}, {"bn": "b", "n": "t", "v": 3}]
    assert split([one | {"bn": one["bn"] + "/"} if "bn" in one else one for one in first + later])[1:] == [
        {"device": "a", "door": "open", "room": "hall", "time": AT + 1},
        {"device": "a", "t": 2, "room": "hall", "time": AT + 2},
        {"device": "b", "t": 3, "time": AT},
    ]


def test_labels_count_towards_the_size_of_a_split_message():
    reader = splitting()
    assert len(reader.readings("t", b"note|" + b"x" * 60_000 + b"#t|1" * 100)) == 1
    assert "more than 4 MiB" in reader.losses.whole
