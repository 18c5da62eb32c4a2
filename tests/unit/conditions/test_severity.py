"""Each severity's subscribers get starts and ends in pairs, and a sink's filter that gets none has a warning."""

import asyncio
import random

import msgspec
import pytest

from cluster.conditions.recipients import sink_hints
from cluster.conditions.runner import ConditionRunner
from cluster.config import Config, FoldingSettings, Layers
from cluster.connection_point.conditions import edits
from cluster.connection_point.retained.initial import Initial
from cluster.messages import Definition, RetainedPublication
from cluster.testing import LocalCluster
from cluster.wire.results import ANY_SEVERITY, SEVERITIES, SEVERITY_ATTRIBUTE
from tests.support.conversation import simulated
from tests.support.rules.conditions import HIGH, rest, take, valid
from tests.support.waiting import deadline


@pytest.mark.parametrize("seed", range(3))
@simulated
async def test_an_end_has_the_severity_of_its_start_although_results_are_in_flight(seed):
    rng, active = random.Random(seed), {}

    async def flood():
        for _ in range(4):
            await device.publish_many({"station": rng.randrange(8), "x": rng.choice((1, 9))} for _ in range(10))

    async with LocalCluster() as cluster, cluster.connect() as client, cluster.connect() as device:
        await client.define("c", HIGH)
        results = await client.subscribe(f"{ANY_SEVERITY} and condition == 'c'")
        for severity in rng.choices(("", *SEVERITIES), k=10):
            text = HIGH.replace("5", rng.choice("56"))
            await asyncio.gather(flood(), client.define("c", text, replace=True, severity=severity))
            for one in await rest(results):
                own = one.attributes.get(SEVERITY_ATTRIBUTE, "")
                assert active.pop(one.per, None) == (own if one.what == "left" else None)
                active |= {one.per: own} if one.what == "entered" else {}
            assert active == {one.per: severity for one in await valid(client, "c") if one.what == "entered"}


@pytest.mark.parametrize("text", [HIGH, HIGH.replace("5", "6")])
@simulated
async def test_a_subscriber_or_chain_that_does_not_test_the_severity_sees_no_change(text):
    async with LocalCluster() as cluster, cluster.connect() as client:
        await client.define("c", HIGH)
        await client.define("chain", "exists what then when what == 'entered' per key", of=["c"])
        results = await client.subscribe("exists condition")
        await client.publish({"station": 1, "x": 9})
        await take(results, 2)
        await client.define("c", text, replace=True, severity="critical")
        assert await rest(results) == []
        (alarm,) = await valid(client, "c")
        assert (alarm.what, alarm.attributes["x"], alarm.attributes[SEVERITY_ATTRIBUTE]) == ("entered", 9, "critical")
        await client.publish({"station": 1, "x": 1, "condition_note": "the severity was changed"})
        assert [one.what for one in await rest(results)] == ["left", "left"]


@simulated
async def test_a_report_that_quotes_the_note_is_no_change():
    async with LocalCluster() as cluster, cluster.connect() as client:
        await client.define("c", "exists x then show last(x) as condition_note every 1s")
        results = await client.subscribe("condition == 'c'")
        await client.publish({"x": "the severity was changed"})
        assert [one.what for one in await take(results, 1)] == ["report"]


@pytest.mark.parametrize("connection_points", [1, 2])
@simulated
async def test_a_subscriber_that_joins_within_a_change_gets_no_start_that_would_never_end(
    monkeypatch, connection_points
):
    config = Config(layers=Layers(connection_points=connection_points))
    async with LocalCluster(config=config) as cluster, cluster.connect() as client, cluster.connect() as other:
        await client.define("c", HIGH, severity="critical")
        results = await client.subscribe(f"{ANY_SEVERITY} and condition == 'c'")
        await client.publish({"station": 1, "x": 9})
        await take(results, 1)
        monkeypatch.setattr(ConditionRunner, "_has_credit", lambda self, _: not self._waiting[0].publication.key)
        await client.define("c", HIGH, replace=True, severity="info")
        assert [one.what for one in await take(results, 1) + await rest(results)] == ["left"]
        for test, count in {"condition_severity == 'critical'": 0, ANY_SEVERITY: 1, "what == 'entered'": 1}.items():
            for joining in (client, other):
                joined = await joining.subscribe(f"{test} and condition == 'c'", initial="valid")
                assert len(await joined.caught_up()) == count


def test_a_new_subscriber_gets_the_retained_start_that_is_not_sent_to_it_live():
    payload = msgspec.msgpack.encode({"what": "entered", "condition_note": "the severity was changed"})
    start, initial = RetainedPublication("condition/c", 1, 5, 0, None, None, True, payload), Initial(1, b"")
    initial.ask([0])
    initial.came_live(("condition/c", 1), 3)
    initial.add_page(0, [start], None, ended=True)
    assert initial.take(10, 1000) == ([start], [])


@simulated
async def test_a_new_severity_keeps_the_since_of_more_alarms_than_an_edit_converts(monkeypatch):
    monkeypatch.setattr(edits, "KEYS_AT_ONCE", 1)
    async with LocalCluster() as cluster, cluster.connect() as client:
        await client.define("c", HIGH)
        results = await client.subscribe(f"{ANY_SEVERITY} and condition == 'c' and what == 'entered'")
        await client.publish_many({"station": one, "x": 9} for one in (1, 2))
        before = await take(results, 2)
        assert not (await client.define("c", HIGH, replace=True, severity="critical")).warning
        assert [one.since for one in await take(results, 2)] == [one.since for one in before]


@simulated
async def test_every_part_of_a_divided_silence_follows_the_severity():
    config = Config(layers=Layers(connection_points=2), folding=FoldingSettings(divide_keys=10, grace_ms=10))
    text = "exists station then silent 1s per station"
    async with LocalCluster(config=config) as cluster, cluster.connect() as client:
        await client.define("c", text, severity="info")
        results = await client.subscribe(f"{ANY_SEVERITY} and condition == 'c'")
        await client.publish_many({"station": one} for one in range(20))
        await take(results, 20)
        async with deadline():
            while len((await cluster.admin.conditions())[0]["spread"]) < 2:
                await asyncio.sleep(0.05)
        await client.define("c", text, replace=True, severity="critical")
        found = sorted(await take(results, 40), key=lambda one: one.per)
        pair = [("retired", "info"), ("silent", "critical")]
        assert [(one.what, one.attributes[SEVERITY_ATTRIBUTE]) for one in found] == pair * 20


@pytest.mark.parametrize(
    ("filter", "hint"),
    [
        ("condition_severity == 'critical'", "add `exists condition"),
        ("condition == 'c' or what == 'silent'", "add `exists condition"),
        ("exists condition and condition_severity == 'Critical'", "one of info"),
        ("exists condition and severity == 'critical'", "of the reading"),
        ("exists condition and what == 'enter'", "one of entered"),
        ("condition == 'c' and condition_severity == 'info'", "excludes the severity of 'c'"),
        ("condition == 'c' and what == 'silent'", "excludes every `what` of 'c'"),
        ("exists condition and condition_severity != 'info'", "has no severity"),
        ("exists condition and (condition_severity == 'info') is not true", ""),
        ("exists condition and condition_severity == 'critical'", ""),
        ("condition == '$clients' and what == 'connected'", ""),
        ("severity == 'critical' or exists what or near(a, b, 1, 1, 5)", ""),
        ("* then silent 1h per truck", ""),
    ],
)
def test_warnings_about_a_sinks_filter(filter, hint):
    found = sink_hints(filter, [Definition("c", "true", "when x > 8 per truck")])
    assert [hint in one for one in found] == [True] * bool(hint)
