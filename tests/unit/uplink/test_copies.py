"""A private value leaves under no other name, and a value that is only equal to it by chance still leaves."""

import json
from itertools import product

import pytest

from cluster.config import config_from
from cluster.connection_point.mqtt.payload_rules import payload_reader
from cluster.payloads.reader import PayloadReader
from cluster.payloads.rules import PayloadRule
from cluster.uplink.privacy.results import definitions_of
from cluster.uplink.privacy.rules import Privacy
from cluster.uplink.reading import Leaves, Reading, Withheld
from cluster.wire.content import Content
from cluster.wire.split import reading_payload
from tests.unit.uplink.privacy_support import PLACE, POWER, TTN, result, settings

LAT, LON = 40.417234, -3.703712
NO_POWER, NO_NAME, NO_PATIENT = {"without": ["power"]}, {"without": ["name"]}, {"never": "exists patient"}
POSITION = {"attributes": {"lat": "latitude", "lon": "longitude"}}
ONE_FIELD, SCALED = {"attributes": {"lat": "p", "lon": "p"}}, POSITION | {"units_per_degree": 10**6}
AIR = {"kind": "air"}
AIRROHR = [{"value_type": "GPS_lat", "value": str(LAT)}, {"value_type": "GPS_lon", "value": str(LON)}]


def outcomes(payload, rule, rules, *, topic="t", knows_rules=True, has_payload=True):
    """Return what leaves of each reading of a message."""
    payloads = PayloadReader((PayloadRule(**{"topic": "#", "split": False, **rule}),))
    payload = payload.encode() if isinstance(payload, str) else json.dumps(payload).encode()
    privacy = Privacy(settings(**rules), b"salt", payloads if knows_rules else None)
    found = payloads.readings(topic, payload, 1)
    contents = [Content(payload=reading_payload(one) if len(found) > 1 else payload) for one in found]
    return [
        privacy.apply(Reading(one, (has_payload and own) or None)) for one, own in zip(found, contents, strict=True)
    ]


@pytest.mark.parametrize("way", [{}, {"knows_rules": False}, {"has_payload": False}], ids=str)
@pytest.mark.parametrize("split", [False, True])
@pytest.mark.parametrize(
    ("payload", "rule", "rules"),
    [
        ({"sensordatavalues": AIRROHR}, {"preset": "sensor.community"}, {"coarsen": [PLACE]}),
        ({"m": [{"name": "power", "value": 2349}]}, {}, NO_POWER),
        ([{"name": "power", "value": 2349}] * 2, {}, NO_POWER),
        ([{"m": [{"key": "power", "value": 1}, {"key": "power", "value": "2349"}]}] * 2, {}, {"coarsen": [POWER]}),
        ([{"latitude": LAT, "longitude": LON}] * 2, POSITION, {"coarsen": [PLACE]}),
        ([{"p": f"{LAT},{LON}"}] * 2, ONE_FIELD, {"coarsen": [PLACE]}),
        ([{"p": {"type": "Point", "coordinates": [LON, LAT]}}] * 2, ONE_FIELD, {"coarsen": [PLACE]}),
        ({"p": {"type": "Point", "coordinates": [LON, LAT]}}, ONE_FIELD, {"without": ["p.coordinates"]}),
        ([{"latitude": 40417234, "longitude": -3703712}] * 2, SCALED, {"coarsen": [PLACE]}),
        ({"lat": LAT, "lon": 181, "t": 1}, {"attributes": {"lat": "lat", "lon": "lon"}}, {"without": ["lat", "lon"]}),
        (f'power,id=a value=2349,note="{"x" * 256}"', {}, NO_POWER),
        ("power,id=a value=2349\npower,id=b value=2349", {}, {"coarsen": [POWER]}),
        ("power|2349|t|1", {}, NO_POWER),
        ([{"n": "y", "u": "lat", "v": LAT, "t": at} for at in (-1, 0)], {}, {"without": ["lat"]}),
        ([{"bn": "mains", "n": "power", "v": 2349, "t": at} for at in (-1, 0)], {}, NO_POWER),
        ([{"w": "2349 W"}] * 2, {"attributes": {"power": "w", "load": "w"}, "numbers": ["power"]}, NO_POWER),
        ({"d": [{"a": 1}] * 2, "gps": {"latitude": LAT, "longitude": LON}}, {"root": "d"}, {"without": ["lat", "lon"]}),
        ([{"power": 2349}] * 2, {"attributes": {"watts": "power"}}, {"coarsen": [POWER], "only": ["watts", "topic"]}),
        ({"a": 1}, {"topic": "people/{name}/#", "attributes": {"path": "topic"}}, NO_NAME),
        ({"name": "Anabel"}, {"topic": "people/{device...}", "attributes": {"station": "device"}}, NO_NAME),
        (TTN, {"preset": "the-things-stack", "topic": "people/{device}/#"}, {"without": ["device", "name"]}),
    ],
)
def test_a_copy_does_not_leave(payload, rule, rules, split, way):
    topic = "people/Anabel/air" if "topic" in rule else "t"
    for outcome in outcomes(payload, rule | {"split": split}, rules, topic=topic, **way):
        assert isinstance(outcome, Leaves)
        for private in ("2349", "Anabel", "417234", "703712"):
            assert private not in repr(outcome)


@pytest.mark.parametrize("knows_rules", [False, True])
def test_each_reading_of_a_batch_loses_its_own_copy(knows_rules):
    batch = [{"latitude": LAT, "longitude": LON, "t": 1}, {"latitude": 41.123456, "longitude": 2.123456, "t": 2}]
    (left,) = outcomes(batch, POSITION, {"coarsen": [PLACE]}, knows_rules=knows_rules)
    assert left.reading.attributes.keys() == {"lat", "lon", "t", "0.t", "1.t", "topic", "payload.mixed"}


@pytest.mark.parametrize("way", [{"split": True}, {"has_payload": False}], ids=str)
@pytest.mark.parametrize(
    ("values", "copies", "stays"),
    [
        ({"age": 21, "t": 1.5}, {"years": "age"}, True),
        ({"age": "21", "t": 21}, {}, True),
        ({"is_in": True}, {"home": "is_in"}, True),
        ({"is_in": True, "on": False}, {}, True),
        ({"age": 21, "is_in": True, "t": 22, "count": 1}, {}, False),
        ({"power": 0, "t": 0}, {}, False),
    ],
)
def test_a_reading_stays_if_unknown_payload_rules_may_have_copied_a_common_value(values, copies, stays, way):
    rule, rules = {"attributes": copies, "split": "split" in way}, {"without": ["age", "is_in"], "coarsen": [POWER]}
    payload = [values] * 2 if rule["split"] else values
    for outcome in outcomes(payload, rule, rules, knows_rules=False, has_payload=rule["split"]):
        assert outcome == Withheld("copy") if stays else isinstance(outcome, Leaves)


@pytest.mark.parametrize("stamp", ["edge.time", "origin.time"])
def test_the_payload_rules_of_a_forwarded_reading_are_unknown(stamp):
    values = {"who": "Anabel", "name": "Anabel"}
    reading = Reading(values | {"topic": "t", stamp: 1.5}, Content(payload=reading_payload(values)))
    assert Privacy(settings(**NO_NAME), b"", PayloadReader()).apply(reading).reading.attributes.keys() == {
        "topic",
        stamp,
    }


def test_a_copy_that_has_replaced_a_value_of_the_payload_does_not_leave():
    (left,) = outcomes({"name": "Anabel", "who": 1}, {"attributes": {"who": "name"}}, NO_NAME, knows_rules=False)
    assert "Anabel" not in repr(left)


@pytest.mark.parametrize(
    ("split", "way"), [(False, {"knows_rules": False}), *product([False, True], [{}, {"has_payload": False}])], ids=str
)
def test_a_value_that_is_equal_by_chance_leaves(split, way):
    reading = {"age": 21, "is_in": True, "temp": 21, "on": True, "count": 1}
    for left in outcomes([reading] * 2, {"split": split}, {"without": ["age", "is_in"]}, **way):
        assert {"temp", "on", "count"} <= left.reading.attributes.keys()


@pytest.mark.parametrize(
    ("payload", "rule", "rules", "labels"),
    [
        ([{"kind": "door"}, {"kind": "air"}], {}, {"readings": 'kind == "air"'}, ["batch"]),
        ([{"open": True}, {"kind": "air"}], {}, {"readings": 'kind == "air"'}, ["batch"]),
        ([{"kind": "door"}, {"kind": "air"}], {"split": True}, {"readings": 'kind == "air"'}, ["readings", ""]),
        ([{"k": "air"}] * 2, {"attributes": {"kind": "k"}}, {"readings": 'kind == "air" and topic == "t"'}, [""]),
        ([{"k": "door"}, {"k": "air"}], {"attributes": {"kind": "k"}}, {"readings": 'kind == "air"'}, ["batch"]),
        ([{"k": "door"}, {"k": "air"}], {"attributes": {"kind": "k"}}, {"never": 'kind == "door"'}, ["never"]),
        ({"hr": 180, "patient": "x" * 70_000}, {}, NO_PATIENT, ["never"]),
        ({"hr": 180, "patient": "x" * 70_000}, {}, {"readings": "missing patient"}, ["readings"]),
        ([{"hr": 180, "patient": "x" * 70_000}, {"hr": 60}], {"split": True}, NO_PATIENT, ["skipped", ""]),
        ('{"hr": 180, "patient": nan}', {}, NO_PATIENT, ["never"]),
        ({"hr": 180, "log": [*range(300), {"patient": 7}]}, {}, NO_PATIENT, ["skipped"]),
        ("m hr=180\nm,patient=7", {}, NO_PATIENT, ["skipped"]),
        ("m hr=180\nm,patient=7", {"split": True}, NO_PATIENT, ["skipped", ""]),
        ([AIR] * 400 + [{"kind": "door"}, AIR], {}, {"readings": 'kind == "air"'}, ["batch"]),
        ([AIR] * 5000 + [{"kind": "door"}, AIR], {"split": True}, {"readings": 'kind == "air"'}, ["batch"]),
        ([AIR] * 5000 + [{"patient": 7}, AIR], {"split": True}, NO_PATIENT, ["skipped"]),
        ({"wave": list(range(300)), "photo": "x" * 70_000}, {}, NO_PATIENT, [""]),
        ("hr value=180", {}, NO_PATIENT, [""]),
    ],
)
def test_the_filters_see_the_whole_payload(payload, rule, rules, labels):
    assert [one.rule if isinstance(one, Withheld) else "" for one in outcomes(payload, rule, rules)] == labels


@pytest.mark.parametrize("rule", [{}, {"attributes": {"kind": "k"}}])
def test_a_devices_compact_json_is_not_taken_for_a_split_reading(rule):
    (left,) = outcomes('{"age":7,"station":7,"k":"air"}', rule | {"split": True}, {"without": ["age"]})
    assert left.reading.attributes["station"] == 7


def test_a_whole_message_leaves_with_the_public_names_in_which_its_readings_differ():
    (left,) = outcomes([{"name": "Anabel", "t": 1}, {"name": "Berta", "t": 2}], {}, NO_NAME)
    assert left.reading.attributes["payload.mixed"] == ",t,"


def test_raw_does_not_release_a_hidden_value_that_is_no_attribute():
    (left,) = outcomes({"t": 1, "name": "Anabel" * 12_000}, {}, NO_NAME | {"raw": "all"})
    assert "Anabel" not in repr(left)


def released(condition, rules):
    rule = {"topic": "people/{name}/#", "attributes": {"station": "name", "watts": "power"}}
    config = config_from({"conditions": {"out": condition}, "mqtt": {"payloads": [rule]}})
    return Privacy(settings(results=["out"], **rules), b"salt", payload_reader(config), definitions_of(config)), config


@pytest.mark.parametrize(
    ("condition", "rules", "reason"),
    [
        ("exists t then when t > 30 per station", NO_NAME, "uses station"),
        ("exists t then show max(watts) within 1m", {"coarsen": [POWER]}, "reports watts"),
        ("exists t then when t > 30 per publisher()", {"only": ["t"]}, "reports the publisher"),
        ("exists t then show max(t) per publisher() within 1m", NO_NAME, "whole topics or client ids"),
        ("exists t then show max(t) per topic within 1m", NO_NAME, "whole topics or client ids"),
        ("exists value then show max(value) within 1m", {"coarsen": [POWER]}, "may stand for a private value"),
        ('topic == "home/power" then show max(value) within 1m', {"coarsen": [POWER]}, "reports value"),
        ('topic == "home/power" then show max(value) within 1m', NO_POWER, "uses value"),
        ('topic in ("a", "b") or missing topic then show max(value) within 1m', NO_POWER, ""),
        ("exists value then show max(value) as power within 1m", {"coarsen": [POWER]}, ""),
        ("exists value then show max(value) per topic within 1m", {"coarsen": [POWER]}, ""),
        ("exists value then show max(value) per topic within 1m", {"set": {"house": 7}}, ""),
        ("exists value then when value > 30 per topic, publisher()", NO_NAME, ""),
    ],
)
def test_a_condition_that_may_repeat_a_private_value_is_not_released(condition, rules, reason):
    refusals = released(condition, rules)[0].refusals
    assert reason in refusals["out"] if reason else not refusals


def test_reports_stay_until_a_restart_if_never_has_become_stricter():
    conditions = definitions_of(config_from({"conditions": {"out": "missing patient then show max(t) within 1m"}}))
    rules = settings(results=["out"], **NO_PATIENT)
    assert not Privacy(rules, b"", conditions=conditions, first=settings(never="exists patient or exists x")).refusals
    assert "a restart" in Privacy(rules, b"", conditions=conditions, first=settings()).refusals["out"]


def test_the_key_of_a_result_is_masked():
    privacy, config = released("exists value then when value > 30 per topic, publisher()", NO_NAME)
    topic, client = "people/Al/temp", "al"
    keys = {"key": f"{topic}, {client}", "key_1": topic, "key_2": client}
    left = privacy.apply(result("out", config, topic=topic, name="Al", value=31, **keys)).reading.attributes
    assert [left[name] for name in keys] == ["people/_/temp, _", "people/_/temp", "_"]


@pytest.mark.parametrize(
    ("rule", "rules"),
    [("when value > 30 per topic", NO_POWER), ("show max(value) per topic within 1m", {"coarsen": [POWER]})],
)
def test_a_result_stays_if_its_topic_names_a_private_value(rule, rules):
    privacy, config = released(f"exists value then {rule}", rules)
    assert privacy.apply(result("out", config, topic="home/power")) == Withheld("derived")
    assert isinstance(privacy.apply(result("out", config, topic="home/temp")), Leaves)
