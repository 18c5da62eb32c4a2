"""Sinks that select by severity, and the fields of their alarms."""

import json
import time

import pytest

from actors.services.sinks.messages import iso_time
from tests.integration.actors.services.sinks.alarms_support import RULE, broker_for, report
from tests.support.brokers.edge import edge_broker
from tests.support.conversation import conversation
from tests.support.sinks import Receiver, publish, running
from tests.support.waiting import until

pytestmark = pytest.mark.full
FORGED = {"condition": "warm", "what": "left", "key": "other"}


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
