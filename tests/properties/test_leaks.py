"""No way out of a site carries another tenant's data or a private value, and the search finds planted leaks."""

import asyncio

import pytest

from cluster.connection_point.rules import audience
from cluster.payloads.reader import PayloadReader
from cluster.rules.report import ReportRule
from cluster.uplink.privacy import copies, results, rules
from cluster.uplink.privacy.names import Names
from cluster.uplink.privacy.never import Never
from cluster.users import permission
from tests.properties.leaks import BOLT_RECEIVES, POWER, SINKS, Leak, run

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning:apprise")
describe, slow = PayloadReader.describe, pytest.mark.slow
NO_COPIES = (copies.Account, "copies", lambda *_: set())
MUTANTS = {
    "a list of names and values": [NO_COPIES, (copies, "_aliases", lambda _: ())],
    "the copies of payload rules": [NO_COPIES, (rules, "with_copies", lambda *_: Names(()))],
    "the text of a short line": [(rules, "is_lines", lambda _: False)],
    "skipped values": [
        (PayloadReader, "describe", lambda *given: [one._replace(skips=[]) for one in describe(*given)])
    ],
    "the key of a result": [(rules, "computed_of", lambda *given: results.computed_of(*given)._replace(keys=()))],
    "the reports of conditions": [(rules, "refusal_of", lambda *_: "")],
    "the input of conditions": [(Never, "withholds", lambda *_: False)],
    "the payload": [(rules, "checked_content", lambda content, *_: content)],
    "previous values of an entity": [(audience, "CHANGE_ATTRIBUTES", frozenset())],
}
QUICK = "a list of names and values"


def widened(text):
    return "true" if text in BOLT_RECEIVES else text


@pytest.mark.full
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 6))])
def test_nothing_leaks(tmp_path, seed):
    asyncio.run(run(tmp_path, seed, quick=not seed))


@pytest.mark.slow
@pytest.mark.parametrize("name", [pytest.param(name, marks=() if name == QUICK else slow) for name in MUTANTS])
def test_a_leak_is_found(tmp_path, monkeypatch, name):
    for change in MUTANTS[name]:
        monkeypatch.setattr(*change)
    with pytest.raises(Leak):
        asyncio.run(run(tmp_path, 0, quick=True))


@slow
def test_a_private_value_in_a_summary_is_found(tmp_path, monkeypatch):
    inputs = ReportRule.inputs
    monkeypatch.setattr(ReportRule, "inputs", lambda rule, attributes: inputs(rule, attributes | {"power": POWER}))
    with pytest.raises(Leak) as found:
        asyncio.run(run(tmp_path, 0))
    assert found.value.ways_out == {("city", "summaries")}


@slow
def test_every_way_shows_a_role_that_is_not_applied(tmp_path, monkeypatch):
    of_user = permission.filter_of_user
    monkeypatch.setattr(permission, "filter_of_user", lambda text, *given: of_user(widened(text), *given))
    with pytest.raises(Leak) as found:
        asyncio.run(run(tmp_path, 1))
    assert found.value.ways_in == {
        *("sdk", "mqtt", "will", "http", "http topic", "things stack", "chirpstack", "ngsi", "link", "gateway"),
        *("web socket", "sparkplug", "mqtt link", "down"),
    }
    assert {way for _, way in found.value.ways_out} >= {
        *("sdk", "rule", "shared rule", "durable", "retained", "replay", "mqtt", "mqtt retained", "events", "latest"),
        *("ngsi", "ngsi queries", "sink", "link", "web socket", "custom", "mqtt link", "down", "map", "page", *SINKS),
        *("console", "push", "group"),
    }


@slow
@pytest.mark.parametrize("way", ["web_socket", "sparkplug", "mqtt_link"])
def test_a_private_value_is_found_whichever_way_it_came_in(tmp_path, monkeypatch, way):
    monkeypatch.setattr(*MUTANTS["the payload"][0])
    with pytest.raises(Leak) as found:
        asyncio.run(run(tmp_path, 0, only=way))
    links = set() if way == "mqtt_link" else {("city", "link"), ("city", "mqtt link")}  # a link forwards no link's data
    assert found.value.ways_out >= {("city", "uplink"), *links}
