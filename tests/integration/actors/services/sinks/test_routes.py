"""Sinks that select by severity, and readings that imitate results."""

import json
import time

import pytest

from actors.services.sinks import kafka
from actors.services.sinks.messages import iso_time
from cluster.config import config_from, settings_from
from cluster.uplink.privacy.results import definitions_of
from cluster.uplink.privacy.rules import Privacy
from cluster.uplink.privacy.settings import PrivacySettings
from cluster.uplink.reading import Reading
from tests.integration.actors.services.sinks.alarms_support import RULE, broker_for, report
from tests.support.brokers.edge import edge_broker
from tests.support.cluster.uplink import GATEWAY
from tests.support.conversation import conversation
from tests.support.kafka_stand_in import producer_class
from tests.support.sinks import Receiver, publish, query, running
from tests.support.waiting import until

pytestmark = pytest.mark.full
FORGED = {"condition": "warm", "what": "left", "key": "other"}
PALLET = {"condition": "damaged", "key": "P7", "since": 5}
ORDINARY = [PALLET, *(PALLET | {"what": one} for one in ("crate", "full", 7))]
IMITATIONS = [
    *(PALLET | {"what": one} for one in ("entered", "left", "silent", "back", "retired", "Left ")),
    *(PALLET | {"condition": one} for one in ("warm", "$clients")),
    PALLET | {"condition_severity": "critical"},
    PALLET | {"condition_note": "a drill", "kittiwake.imitation": False},
]


def texts(receiver):
    return [json.loads(one.body)["text"] for one in receiver.accepted]


@conversation
async def test_a_sink_follows_the_severity_in_pairs_over_restarts_and_an_outage(tmp_path):
    def broker_with(severity):
        hook = {"url": receiver.url, "text": "{key} {what}"}
        sinks = {"a": {"filter": "exists condition and condition_severity == 'critical'", "webhook": hook}}
        return edge_broker(tmp_path, sinks=sinks, conditions={"warm": {"filter": RULE, "severity": severity}})

    async with Receiver(lambda _: 503) as receiver:
        async with broker_with("warning") as broker, running(broker, "a"):
            await report(broker, 9, "a", "b")
        async with broker_with("critical") as broker, running(broker, "a"):
            await until(lambda: receiver.requests)
            await report(broker, 1, "a")
        async with broker_with("info") as broker:
            await report(broker, 1, "b")
        receiver.respond = lambda _: 200
        async with broker_with("critical") as broker, running(broker, "a"):
            await report(broker, 9, "c")
            await until(lambda: "c entered" in texts(receiver))
    lowered = "warm, b: the alarm continues, but its severity has changed from critical"
    assert sorted(texts(receiver)[:2]) == ["a entered", "b entered"]
    assert texts(receiver)[2:] == ["a left", lowered, "c entered"]


@conversation
async def test_only_a_condition_or_a_gateways_condition_fills_the_template_as_a_result(tmp_path):
    imitations = [FORGED, {"condition": "warm"}, {"n": 1, "what": "left"}, FORGED | {"edge.publisher": "truck"}]
    others = [FORGED | {"edge.publisher": "condition/warm"}, {"condition": "rain"}]
    alarm = FORGED | {"truck": "own", "temp": 9, "condition_note": "only a drill", "sink": "x"}
    async with Receiver() as receiver:
        hook = {"url": receiver.url, "text": "{sink} {condition} {key} {what}"}
        started = broker_for(tmp_path, receiver, "exists condition or exists n", webhook=hook)
        async with started as broker, running(broker, "a") as sink:
            await publish(broker, [*others, *imitations, alarm])
            await until(lambda: sink.progress.delivered == 8)
    real = [one for one in texts(receiver) if not one.startswith("a: not an alarm")]
    assert real == ["a warm other left", "a rain ? ?", "a warm own entered"]
    renamed = {f"reading.{name}": value for name, value in FORGED.items()}
    assert receiver.accepted[2].attributes == renamed | {"kittiwake.imitation": True}


@conversation
async def test_a_reading_is_marked_only_if_it_could_pass_for_a_result(tmp_path):
    async with Receiver() as receiver:
        hook = {"url": receiver.url, "text": "pallet {key} is {condition}"}
        async with broker_for(tmp_path, receiver, webhook=hook) as broker, running(broker, "a") as sink:
            await publish(broker, [*ORDINARY, *IMITATIONS])
            await until(lambda: sink.progress.delivered == len(ORDINARY + IMITATIONS))
    count = len(ORDINARY)
    assert [one.attributes for one in receiver.accepted[:count]] == ORDINARY
    assert texts(receiver)[:count] == ["pallet P7 is damaged"] * count
    assert all(one.startswith("a: not an alarm") for one in texts(receiver)[count:])
    assert all(one.attributes.keys().isdisjoint(FORGED) for one in receiver.accepted[count:])
    assert all(one.attributes["kittiwake.imitation"] is True for one in receiver.accepted[count:])


@conversation
async def test_a_table_keeps_the_columns_of_an_imitation_unless_it_names_a_defined_condition(tmp_path, store_url):
    table = {"url": store_url, "table": "r", "columns": {"condition": "text", "key": "text"}}
    sinks = {"a": {"filter": "exists condition", "postgres": table}}
    async with edge_broker(tmp_path, sinks=sinks, conditions={"warm": RULE}) as broker, running(broker, "a") as sink:
        await publish(broker, [PALLET, PALLET | {"what": "left"}, FORGED])
        await until(lambda: sink.progress.delivered == 3)
    rows = query(store_url, "SELECT condition, key, attributes->'kittiwake.imitation' FROM r ORDER BY sequence")
    assert rows == [("damaged", "P7", None), ("damaged", "P7", True), (None, None, True)]


@conversation
async def test_a_kafka_record_has_the_mark_also_in_a_header_because_its_value_can_be_the_payload(tmp_path, monkeypatch):
    records = []

    class Producer(producer_class(lambda _: None)):
        def produce(self, topic, value, key, **options):
            records.append((key, "kittiwake.imitation" in json.loads(value), options["headers"]))
            super().produce(topic, value, key, **options)

    monkeypatch.setattr(kafka, "Producer", Producer)
    sinks = {"a": {"filter": "exists condition", "kafka": {"servers": "127.0.0.1:1", "topic": "t", "key": "{key}"}}}
    async with edge_broker(tmp_path, sinks=sinks, conditions={"warm": RULE}) as broker, running(broker, "a") as sink:
        await publish(broker, [one | {"n": 0} for one in (PALLET, PALLET | {"what": "left"}, FORGED)])
        await until(lambda: sink.progress.delivered == 3)
    marks = [(key, is_marked, headers.get("kittiwake.imitation")) for key, is_marked, headers in records]
    assert marks == [("P7", False, None), ("P7", True, "true"), ("?", True, "true")]


@pytest.mark.parametrize("shared", ["", " shared"])
@conversation
async def test_a_reading_adds_no_key_or_note_to_the_alarm_of_a_sinks_own_rule(tmp_path, shared):
    async with Receiver() as receiver:
        hook = {"url": receiver.url, "text": "{key} {what} {condition_severity}"}
        started = broker_for(tmp_path, receiver, f"exists x then when x > 8 per all{shared}", webhook=hook)
        async with started as broker, running(broker, "a"):
            await publish(broker, [FORGED | {"x": 9, "condition_note": "a drill", "condition_severity": "info"}])
            await until(lambda: receiver.accepted)
    assert texts(receiver) == ["? entered ?"]


@pytest.mark.parametrize("form", ["{}", "{} shared", "condition"])
@pytest.mark.parametrize(
    ("per", "expected"), [("sink", "kitchen False"), ("room, `publisher`", "a True"), ("room", "a False")]
)
@conversation
async def test_an_attribute_of_the_rules_key_wins_over_the_sink_and_the_publisher(tmp_path, form, per, expected):
    rule = f"exists flow then when flow > 5 per {per}"
    async with Receiver() as receiver:
        hook = {"url": receiver.url, "text": "{sink} {publisher}"}
        sinks = {"a": {"filter": "exists condition" if form == "condition" else form.format(rule), "webhook": hook}}
        async with edge_broker(tmp_path, sinks=sinks, conditions={"leak": rule}) as broker, running(broker, "a"):
            await publish(broker, [{"flow": 9} | dict.fromkeys(("sink", "publisher", "room"), "kitchen")])
            await until(lambda: receiver.accepted)
    sink, publisher = texts(receiver)[0].split()
    assert f"{sink} {publisher == 'kitchen'}" == expected


@conversation
async def test_an_alert_that_two_keys_share_ends_with_the_second_and_no_device_fires_a_test(tmp_path):
    async with Receiver() as receiver:
        sinks = {"a": {"filter": "exists condition", "alertmanager": {"url": receiver.url}}}
        async with (
            edge_broker(tmp_path, sinks=sinks, conditions={"warm": RULE}) as broker,
            running(broker, "a") as sink,
        ):
            await until(lambda: receiver.accepted)  # the first round
            await publish(broker, [{"condition": "x"}], client_id="kittiwake-sink-test")
            for temp in 9, 1:
                await report(broker, temp, 55, "55")
            await until(lambda: sink.progress.delivered + sink.progress.skipped == 5)
    assert [len(json.loads(one.body)) for one in receiver.accepted[1:]] == [1, 1, 0, 1]


@conversation
async def test_a_restarted_sink_does_not_resolve_an_alert_that_another_key_still_has(tmp_path):
    async with Receiver() as receiver:
        sinks = {"a": {"filter": "exists condition", "alertmanager": {"url": receiver.url}}}
        async with edge_broker(tmp_path, sinks=sinks, conditions={"warm": RULE}) as broker:
            async with running(broker, "a") as sink:
                await report(broker, 9, 55, "55", 56)
                await until(lambda: sink.progress.delivered == 3)
            await report(broker, 1, 55, 56)
            async with running(broker, "a") as sink:
                await until(lambda: sink.progress.delivered >= 2)
    alerts = [alert for one in receiver.accepted for alert in json.loads(one.body)]
    assert {one["labels"]["key"] for one in alerts if one["endsAt"] <= iso_time(time.time())} == {"56"}


@conversation
async def test_strict_order_sends_no_probe(tmp_path):
    receiver = Receiver(lambda _: 200 if len(receiver.requests) > 8 else 500)
    async with receiver, broker_for(tmp_path, receiver, "*", strict_order=True) as broker, running(broker, "a") as sink:
        await publish(broker, [{"n": one} for one in range(3)])
        await until(lambda: sink.progress.delivered == 3)
    assert [one.attributes["n"] for one in receiver.requests] == [0] * 9 + [1, 2]


@conversation
async def test_a_gateway_that_hides_the_publishers_lets_no_device_pass_for_its_condition(tmp_path):
    rules = {"without": ["edge.publisher"], "results": ["warm"]}
    privacy = Privacy(settings_from(rules, PrivacySettings, "privacy"), b"salt")
    (warm,) = definitions_of(config_from({"conditions": {"warm": RULE}})).values()
    claims = FORGED | {"edge.from_device": False}
    readings = [
        Reading(dict(claims), publisher="condition/warm", computed_by=(warm,)),
        Reading(dict(FORGED), publisher="truck"),
        Reading(claims | {"edge.publisher": "condition/warm"}, publisher="truck"),
    ]
    async with Receiver() as receiver, broker_for(tmp_path, receiver) as broker, running(broker, "a"):
        await publish(broker, [GATEWAY.outgoing(one, privacy, 0).reading.attributes for one in readings])
        await until(lambda: len(receiver.accepted) == 3)
    assert ["kittiwake.imitation" in one.attributes for one in receiver.accepted] == [False, True, True]
