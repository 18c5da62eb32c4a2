"""The privacy rules: what leaves, and that a private value leaves in no other form."""

import json
import random

import cbor2
import msgspec
import pytest

from actors.services.ngsi.storage import WRITER
from cluster.conditions.instances import new_instance
from cluster.config import config_from
from cluster.errors import ConfigError
from cluster.language.filter import parse
from cluster.language.holds import normal_matches
from cluster.language.normal import NOTHING
from cluster.language.zones import zones_of
from cluster.ngsi.publication import SUBSCRIPTION
from cluster.payloads.reader import PayloadReader
from cluster.payloads.rules import PayloadRule
from cluster.uplink.forms import Route, encoded
from cluster.uplink.privacy.coarsening import Coarsener
from cluster.uplink.privacy.results import definitions_of, with_definitions, with_private_input_excluded
from cluster.uplink.privacy.rules import Privacy
from cluster.uplink.privacy.settings import Coarsen
from cluster.uplink.reading import Leaves, Reading, Withheld
from cluster.uplink.status import EXPLANATIONS
from cluster.wire.content import Content
from tests.support.rules.zones import YARD, watching
from tests.unit.uplink.privacy_support import MEASURED_US, PLACE, POWER, TEN_US, TTN, result, settings

HOUSE = {
    "never": 'kind == "door" or exists patient',
    "without": ["name", "camera.*"],
    "coarsen": [PLACE, POWER, {"time": "15m"}],
    "set": {"house": 7},
}
PLAIN = PayloadReader()


def privacy(payloads=PLAIN, **rules):
    return Privacy(settings(**rules), b"salt", payloads)


def message(payload, topic="home/air", payloads=PLAIN, publisher="sensor", **properties):
    """Return a retained MQTT message as the uplink receives it."""
    payload = payload if isinstance(payload, bytes) else json.dumps(payload).encode()
    content = Content(payload=payload, qos=1, retain=True, **properties)
    return Reading(payloads.attributes(topic, payload), content, topic, 1000, publisher, MEASURED_US, 5, 6)


def leaving(rules, reading):
    outcome = rules.apply(reading)
    assert isinstance(outcome, Leaves), outcome
    return outcome.reading


def test_the_rules_of_a_house():
    raw = {"kind": "air", "no2": 41.5, "lat": 40.4172, "lon": -3.7037, "name": "Ana", "power": 2349, "time": 1798279651}
    outcome = privacy(**HOUSE).apply(Reading(raw, time_us=MEASURED_US))
    expected = {"kind": "air", "no2": 41.5, "lat": 40.41995, "lon": -3.70044, "power": 2300, "time": 1798279200}
    assert outcome == Leaves(Reading(expected | {"house": 7}, time_us=TEN_US), TEN_US + 900_000_000)


@pytest.mark.parametrize(
    ("payload", "topic", "rule"),
    [
        ({"kind": "door", "open": True}, "a", "never"),
        ({"kind": "air", "patient": None}, "a", "never"),
        ({"kind": "air", "patient": {"id": 7}}, "a", "never"),
        ({"kind": "air", "ward": {"patient": [1]}}, "a", "never"),
        ([{"kind": "door", "open": True}, {"kind": "air"}], "a", "never"),
        (70, "patient/7/pulse", "never"),
        ({"no2": 12}, "a", "unknown"),
        ({"kind": 5}, "a", "unknown"),
        ({"kind": "air", "power": "2349"}, "a", "coarsen"),
        ({"kind": "air", "power": True}, "a", "coarsen"),
        ({"kind": "air", "lat": 40.4172}, "a", "coarsen"),
        ({"kind": "air", "lon": -3.7, "lat": None}, "a", "coarsen"),
        ({"kind": "air", "lat": 400.1, "lon": 3}, "a", "coarsen"),
        ({"kind": "air", "time": "at seven"}, "a", "coarsen"),
        ({"kind": "air", "time": 1e300}, "a", "coarsen"),
    ],
)
def test_what_a_rule_forbids_or_cannot_decide_stays(payload, topic, rule):
    assert privacy(**HOUSE).apply(message(payload, topic)) == Withheld(rule)
    assert rule in EXPLANATIONS


AIR = {"kind": "air", "lat": 40.4172, "lon": -3.7037, "name": "Anabel", "power": 2349}
ENVELOPE = {"gps": {"latitude": 40.4172, "longitude": -3.7037}, "data": {"kind": "air"}}


@pytest.mark.parametrize(
    ("payload", "topic", "payload_rule"),
    [
        (AIR, "home/ANABEL/air", None),
        (AIR, "home/anabel-phone", None),
        ({"kind": "air", "user": AIR, "camera": {"url": "Anabel.jpg"}}, "a", None),
        ({"kind": "air", "name": {"first": "Anabel"}, "power": [2349, 1]}, "a", None),
        ([AIR, {"kind": "air"}], "a", None),
        ({"kind": "air", "entity": json.dumps(AIR)}, "a", None),
        (b'{"kind": "air", "power": 2349, "power": 2300}', "a", None),
        (b'{"kind": "air"} Anabel', "a", None),
        (b'{"kind": "air", "n\\u0061me": "Anabel"}', "a", None),
        ({"kind": "air", **{f"a{n}": n for n in range(300)}, "name": "Anabel"}, "a", None),
        (cbor2.dumps(AIR), "a", None),
        (b"m,kind=air,name=Anabel power=2349", "a", None),
        (b"kind|air|name|Anabel|t|21", "a", None),
        (2349, "air/power", {"topic": "{kind}/+"}),
        ({"kind": "air"}, "people/Anabel/air", {"topic": "people/{name}/+"}),
        ({"kind": "air", "who": "Anabel"}, "a", {"topic": "#", "attributes": {"name": "who"}}),
        (AIR, "a", {"topic": "#", "attributes": {"station": "name", "watts": "power"}}),
        (ENVELOPE, "a", {"topic": "#", "root": "data"}),
        ({"owner": "Anabel", "data": {"kind": "air"}}, "a", {"topic": "#", "root": "data"}),
        (TTN, "v3/app/devices/one/up", {"preset": "the-things-stack"}),
    ],
)
def test_a_private_value_leaves_in_no_form(payload, topic, payload_rule):
    payloads = PayloadReader((PayloadRule(**payload_rule),) if payload_rule else ())
    free_text = {"user_property": (("owner", "Anabel"),), "response_topic": "Anabel", "correlation_data": b"Anabel"}
    outcome = privacy(payloads, **HOUSE).apply(message(payload, topic, payloads, **free_text))
    if isinstance(outcome, Withheld):
        assert payload == b'{"kind": "air"} Anabel'
    for private in ("anabel", "40.4172", "3.7037", "2349", "10:07:31", "1798279651"):
        assert private not in repr(outcome).lower()


@pytest.mark.parametrize("payload", [b'{ "t":21.50, "a": {"b": [1, null]} }', b"21.50", b" ON\n", b"true", b'"x"'])
def test_a_payload_that_no_rule_changes_leaves_byte_for_byte(payload):
    rules = privacy(without=["name"], coarsen=[POWER], set={"house": 7})
    left = leaving(rules, message(payload, content_type="text/plain", expires_s=9, user_property=(("a", "b"),)))
    assert left.content == Content(payload=payload, qos=1, retain=True, content_type="text/plain", expires_s=9)
    assert (left.key, left.publisher, left.attributes["house"]) == ("home/air", "sensor", 7)


def test_a_changed_payload_keeps_its_shape_if_it_is_one_value():
    rules = privacy(coarsen=[POWER, {"number": "t", "step": 0.1}])
    assert leaving(rules, message(2351, "home/power")).content.payload == b"2400"
    assert leaving(rules, message({"t": 0.31, "power": None})).content.payload == b'{"t":0.3,"power":null}'


def test_an_opaque_payload_leaves_only_without_rules_or_by_raw():
    def image():
        return message(b"\xff\xd8\xff\xe0\x00\x10\x80\x81", "camera/1", correlation_data=b"7")

    assert leaving(privacy(), image()) == image()
    assert privacy(without=["name"]).apply(image()) == Withheld("payload")
    rules = privacy(without=["name"], raw='topic starts_with "camera/"')
    assert leaving(rules, image()) == image()
    assert leaving(rules, message({"name": "Ana", "n": 1}, "camera/1")).content.payload == b'{"n":1}'


def test_the_state_of_the_ngsi_server_stays_even_without_rules():
    for reading in (Reading({WRITER: "token"}), Reading({SUBSCRIPTION: "{}"}), Reading({}, key="ngsi#subscription#1")):
        assert privacy().apply(reading) == Withheld("internal")


def test_only_and_readings_are_allow_lists():
    raw = {"no2": 4, "wind": {"speed": 2}, "owner": {"no2": "Ana"}}
    left = leaving(privacy(only=["no2", "wind"]), message(raw))
    assert (left.attributes, left.content, left.publisher) == ({"no2": 4, "wind.speed": 2}, None, "")
    assert "home" not in left.key
    assert privacy(readings="no2 > 5").apply(message(raw)) == Withheld("readings")
    assert privacy(readings="none").apply(message(raw)) == Withheld("readings")
    assert privacy(readings="none").local_filter(((),)) == NOTHING


def test_keys_and_client_ids_are_hidden_too():
    def left(key, rules):
        return leaving(rules, Reading({"name": "Ana"}, None, key, 1, "ana-phone", instance=5, sequence=6))

    rules = privacy(without=["name"])
    assert left("Ana", rules) == left("Ana", rules) != left("Eva", rules)
    assert "ana" not in repr(left("Ana", rules)).lower()
    assert left("Ana", rules).key != left("Ana", Privacy(rules.settings, b"another site")).key
    assert left("", privacy(without=["edge.publisher"])) == Reading({"name": "Ana"}, valid_for_ms=1)
    assert rules.apply(Reading({"topic": "Ana"}, Content(retain=True), "Ana")) == Withheld("withdrawal")


def test_the_local_filter_passes_every_reading_that_is_wanted_after_the_rules():
    rules, draw, wanted = privacy(**HOUSE), random.Random(1), 0
    texts = ["near(lat, lon, 40.41995, -3.70044, 50)", "power == 2300 and no2 > 5", "house == 7 and missing name"]
    forms = [parse(text).normal_form for text in (*texts, 'topic == "home/_" and no2 < 5', "a.power >= 2400")]
    for _ in range(300):
        raw = {"kind": "air", "name": "Ana", "topic": "home/Ana", "no2": draw.randrange(10), "lon": -3.7037}
        raw |= {"lat": draw.uniform(40.4, 40.44), "power": draw.randrange(2200, 2500), "a.power": 2390}
        left = leaving(rules, Reading(dict(raw))).attributes
        for form in forms:
            wanted += (is_wanted := normal_matches(form, left))
            assert normal_matches(rules.local_filter(form), raw) or not is_wanted
    assert 600 < wanted < 1500
    assert rules.local_filter(forms[1]) == parse("no2 > 5").normal_form


def with_conditions(conditions, started_with=None, **rules):
    given = settings(results=["out"], **rules)
    config = with_private_input_excluded(config_from({"conditions": conditions}), started_with or given)
    return Privacy(given, b"salt", conditions=definitions_of(config)), config


def test_a_zone_condition_keeps_its_zones_when_never_narrows_it_but_the_outbox_gets_none():
    _, config = with_conditions({"out": watching(YARD)}, never="kind == 'private'")
    assert "private" in config.definition("out").filter
    assert list(zones_of(config.definition("out").zones)) == [YARD]
    assert not definitions_of(config)["out"].zones


def test_a_lost_fix_does_not_become_a_position():
    coarsener = Coarsener(Coarsen(place=("lat", "lon"), metres=1000))
    assert coarsener.coarsened({"lat": 0.0, "lon": 0.0}, {"lat": "lat", "lon": "lon"}) == {"lat": 0, "lon": 0}


def test_only_listed_results_leave_and_they_leave_as_keyed_readings():
    rules, config = with_conditions({"out": "exists power then when power > 3000 per room"}, readings="none", **HOUSE)
    left = leaving(rules, result("out", config, power=3349, name="Ana", room=1))
    assert left.attributes == {"power": 3300, "room": 1, "house": 7} | {
        "condition": "out",
        "what": "entered",
        "at": TEN_US // 1_000_000,
    }
    assert left.key.isalnum()
    assert rules.apply(result("other", config)) == privacy().apply(result("out", config)) == Withheld("results")
    assert rules.apply(result("out", config, kind="door")) == Withheld("never")


def test_a_released_condition_and_its_sources_skip_what_never_withholds():
    conditions = {
        "source": "exists t or exists u then show mean(t) as m within 1m",
        "out": {"of": "source", "filter": "exists m then when m > 30 per all"},
        "local": "exists t then when t > 30 per all",
    }
    rules, config = with_conditions(conditions, never=HOUSE["never"])
    source = parse(config.definition("source").filter)
    assert [source.matches({"t": 1} | more) for more in ({"kind": "air"}, {"kind": "door"}, {})] == [True, False, False]
    assert (rules.refusals, config.conditions["local"]) == ({}, conditions["local"])
    stricter, _ = with_conditions(conditions, rules.settings, never="exists kind")
    assert "'source' reads what `never` withholds" in stricter.refusals["out"]
    assert stricter.apply(result("out", config)) == Withheld("results")
    _, restarted = with_conditions(conditions, never="exists kind")
    assert restarted.definition("out").text != config.definition("out").text  # which discards its state


@pytest.mark.parametrize(
    ("before", "rules", "leaves"),
    [
        ("when t > 20 per room", {"without": ["name"]}, True),
        ("when t > 30 per name", {"without": ["name"]}, False),
        ("when t > 30 per room", {"never": "exists patient"}, False),
    ],
)
def test_a_waiting_result_is_checked_by_the_definition_that_computed_it(before, rules, leaves):
    _, former = with_conditions({"out": f"exists t then {before}"})
    present, _ = with_conditions({"out": "exists t then when t > 30 per room"}, **rules)
    assert (present.apply(result("out", former)) != Withheld("redefined")) == leaves


def test_a_result_that_an_earlier_generation_left_in_the_broker_stays():
    rules, config = with_conditions({"out": "exists t then when t > 30 per room"})
    running = {"out": msgspec.structs.replace(config.definition("out"), generation=4)}
    for generation in (3, 4, 5):
        reading = Reading({"t": 31}, publisher="condition/out", instance=new_instance(generation, MEASURED_US))
        assert (rules.apply(with_definitions(reading, running)) == Withheld("redefined")) == (generation == 3)


def test_a_narrowed_condition_keeps_its_warm_clause():
    _, config = with_conditions({"out": "exists t then show mean(t) as m within 1m warm 1m"}, never="exists patient")
    assert config.definition("out").past
    assert "patient" in config.definition("out").filter


@pytest.mark.parametrize(
    ("rule", "reason"),
    [
        ("when t > 1 per name", "uses name, which `without`"),
        ("when camera.faces > 1 per all", "uses camera.faces"),
        ("show max(power) as peak within 1m", "reports power in `per` or `show`"),
        ("when t > 1 per cell(lat, lon, 10)", "reports lat"),
        ("show max(power) as power within 1m", ""),
    ],
)
def test_a_condition_that_would_copy_a_private_value_is_not_released(rule, reason):
    rules, _ = with_conditions({"out": f"exists t then {rule}"}, **HOUSE)
    assert reason in rules.refusals["out"] if reason else not rules.refusals
    assert "not in `conditions`" in with_conditions({})[0].refusals["out"]


@pytest.mark.parametrize(
    ("rules", "error"),
    [
        ({"never": "kind = = 3"}, "never: "),
        ({"withuot": ["a"]}, "did you mean without"),
        ({"coarsen": [{"place": ["lat", "lon"]}]}, r"coarsen\[0\]: expected \{place"),
        ({"coarsen": [{"number": "a", "step": 0}]}, "not a number above 0"),
        ({"coarsen": [{"time": "soon"}]}, "is not a duration"),
        ({"set": {"a": float("nan")}}, "set.a: NaN"),
    ],
)
def test_invalid_rules_are_reported(rules, error):
    with pytest.raises(ConfigError, match=error):
        settings(**rules)


@pytest.mark.parametrize("rules", [HOUSE, {"without": ["name"]}, {"never": "missing quantity"}, {"coarsen": [POWER]}])
def test_aggregates_of_the_pipeline_stay_because_they_have_raw_values_under_other_names(rules):
    result = message({"key": "Ana", "quantity": "power", "min": 2349.0})
    result.attributes["kittiwake.result"] = "meters_1h"
    assert privacy(**rules).apply(result) == Withheld("results")
    leaving(privacy(), result)


def test_expressions_in_the_rules():
    rules = privacy(never='lower(kind) == "door"', readings="all(cells) > 3")
    sent = [{}, {"kind": "Door"}, {"inner": {"kind": "DOOR"}}, {"cells": [4, 1]}]
    outcomes = [rules.apply(message({"kind": "air", "cells": [4]} | one)) for one in sent]
    assert isinstance(outcomes[0], Leaves)
    assert outcomes[1:] == [Withheld("never"), Withheld("never"), Withheld("readings")]
    with pytest.raises(ConfigError, match=r"never: any.*cannot be enforced"):
        settings(never='any(tags) == "private"')


@pytest.mark.parametrize("test", ["any(cells) > 3", 'lower(name) == "ana"'])
def test_a_result_cannot_reveal_a_hidden_value_through_an_expression(test):
    conditions = {"out": f"exists t then when {test} per room"}
    assert "uses" in with_conditions(conditions, without=["cells.0", "name"])[0].refusals["out"]
    assert not with_conditions(conditions)[0].refusals


def test_upstream_expressions_are_not_tested_on_values_that_will_change():
    wanted = parse('power - limit == 0 and lower(topic) == "house/a"').normal_form
    local = privacy(coarsen=[POWER]).local_filter(Route(prefix="house/").before_route(wanted))
    assert local == parse("exists limit").normal_form


def test_a_list_that_gives_way_to_stamps_is_marked_as_cut():
    sent = msgspec.msgpack.decode(encoded(message({"cells": [4, 4, 4, 4, 1]}), 1000, 6))
    assert (len(sent), parse("all(cells) > 3").evaluate(sent)) == (6, None)


def test_a_cut_reading_does_not_name_a_private_list():
    reading = message({"people": {"anabel": [0.25]}, "wave": [1] * 300})
    assert reading.attributes["payload.whole_lists"] == "people.anabel"
    assert "anabel" not in repr(leaving(privacy(without=["people.*"]), reading))


@pytest.mark.parametrize("cells", [[4] * 300 + [1], [4, float("nan")]])
def test_only_does_not_make_an_incomplete_list_look_whole(cells):
    payload = {"t": 1, "cells": cells, "anabel": [7]}
    left = leaving(privacy(only=["cells", "topic"]), message(payload))
    assert [parse(f"{word}(cells) > 3").evaluate(left.attributes) for word in ("any", "all")] == [True, None]
    assert "anabel" not in repr(left)
    assert leaving(privacy(only=["t"]), message(payload)).attributes == {"t": 1}


@pytest.mark.parametrize(
    ("rules", "named"),
    [
        ({"without": ["people.*"]}, "faults[]"),
        ({"only": ["faults", "topic"]}, "faults[]"),
        ({"never": "exists people"}, "faults[]"),
        ({"without": ["faults.*", "people"]}, None),
        ({"without": ["name"]}, "faults[],people.Alice[]"),
    ],
)
def test_an_empty_list_is_named_only_if_its_elements_could_leave(rules, named):
    left = leaving(privacy(**rules), message({"n": 1, "faults": [], "people": {"Alice": []}}))
    assert left.attributes.get("kittiwake.empty") == named
    assert (b"Alice" in left.content.payload) == ("Alice" in str(named))


def test_a_nested_reading_names_no_private_empty_list():
    left = leaving(
        privacy(without=["people"]), message({"src": {"n": 1, "kittiwake.empty": "faults[],people.Alice[]"}})
    )
    assert left.attributes["src.kittiwake.empty"] == "faults[]"
    assert "Alice" not in repr(left)
