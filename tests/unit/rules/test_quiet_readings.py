"""The batch path for an alarm's quiet readings gives the results and the state of the general path."""

import random

import msgspec
import pytest

from cluster.helpers import fast_paths
from cluster.mqtt.packets import PublishPacket, SubscribePacket, TopicRequest, UnsubscribePacket
from cluster.rules.carrying import CarriedState
from cluster.rules.parser import parse_rule
from cluster.rules.records import RuleRecorder
from cluster.rules.rows import RuleBudget, RuleInput, RuleLimits
from cluster.rules.running import RunningRule
from cluster.wire.content import CONTENT
from tests.support.mqtt.many_devices import Fleet

SECOND = 1_000_000
RULES = (
    "when x > 5 per a",
    "when x > 5 per all",
    "when x > 5 until x < 2 lasting 2s ended_for 1s per a",
    "when x > 5 or y == 1 silent 6s per a",
    "when x > 5 lasting 1s silent 4s per publisher()",
    "silent 5s per a expect (1, 9)",
)
ODD_CONTENTS = ("1A", '1D{"about":{"kind":"offline"}}\0x')


class Recorded:
    """A running rule, and the records that its recorder has written."""

    def __init__(self, text, size):
        self.rule = RunningRule(parse_rule(text), 0, RuleLimits(forget_us=20 * SECOND), RuleBudget(100, size))
        self.recorder, self.records = RuleRecorder(self.rule), {}

    def edit(self, text, now_us):
        """Carry the state over to another rule, and return the ends and the starts of alarms."""
        former, parsed = self.rule, parse_rule(text)
        state = CarriedState(former, parsed, now_us, None, keeps_history=True)
        self.rule = RunningRule(parsed, now_us, former.limits, RuleBudget(100, 1 << 30))
        self.recorder, self.records = RuleRecorder(self.rule), {}
        return state.load(self.rule, note="edited", restates="")

    def restored(self):
        removed, records = self.recorder.take()
        self.records = {name: data for name, data in self.records.items() if name[0] not in removed}
        self.records |= {(key, part): data for key, part, data in records}
        twin = RunningRule(self.rule.parsed, 0, self.rule.limits)
        RuleRecorder(twin).read([(*name, data) for name, data in sorted(self.records.items())])
        return twin.rows


def random_reading(rng, sequence, now_us, calm):
    attributes = {"a": rng.randrange(4), "x": rng.choice([0, 0, 1, 1, 3, 3, 4, 7, 7.5, "off"])}
    attributes |= rng.choice([{}] * 12 + [{"y": 1}, {"note": "n" * rng.randrange(900)}, {"a": None}])
    if content := rng.choice([None, None, "1@{}", "1@{}", "1@{}"] * calm + [*ODD_CONTENTS]):
        attributes[CONTENT] = content
    if rng.random() < 0.002:
        attributes["edge.time"] = now_us / SECOND - 1
    time_us = now_us - rng.choice([0] * 4 * calm + [1000, 2 * SECOND, -SECOND])
    return RuleInput(f"p{rng.randrange(3)}", 1, sequence, time_us, msgspec.msgpack.encode(attributes)), attributes


def take_batch(rule, readings, now_us):
    """Return the results and the number of quiet readings."""
    results, quiet, rest = [], 0, iter(readings)
    while True:
        keys, other = rule.take_quiet(rest, now_us) if rule.allows_quiet(4000) else ([], next(rest, None))
        quiet += len(keys)
        if other is None:
            return results, quiet
        results += rule.take(*other, now_us)


def compare(text, seed, calm=3):
    """Return the number of quiet readings. A higher `calm` makes more of them."""
    rng, now_us, quiet = random.Random(seed), 0, 0
    size = rng.choice([1 << 30, 1 << 30, 22_000])
    batch, general = Recorded(text, size), Recorded(text, size)
    for step in range(60):
        now_us += rng.choice([0, 1000, SECOND // 2, SECOND // 2] * calm + [SECOND, 7 * SECOND])
        readings = [random_reading(rng, 10 * step + at, now_us, calm) for at in range(rng.randrange(1, 5))]
        results, count = take_batch(batch.rule, readings, now_us)
        assert results == [one for reading in readings for one in general.rule.take(*reading, now_us)]
        quiet += count
        by_us = rng.choice([3 * SECOND, -2 * SECOND, 60 * SECOND])
        event = rng.choice(["step", "stall", "pause"] + ["advance"] * 30)
        outcomes = []
        for rule in (batch.rule, general.rule):
            if event == "pause":
                rule.pause(now_us, now_us + abs(by_us), SECOND)
            elif event != "advance":
                rule.step(by_us if event == "step" else abs(by_us), now_us if event == "stall" else None)
            fired = rule.advance(now_us - SECOND // 4) if event == "advance" else []
            outcomes.append((fired, rule.encoded(), rule.size, rule.due_us, rule.last_key, rule.skips.counts))
        now_us += {"advance": 0, "step": by_us}.get(event, abs(by_us))
        assert outcomes[0] == outcomes[1], (seed, step)
        if step % 10 == 9:
            assert batch.restored() == general.restored() == general.rule.rows
    return quiet


@pytest.mark.parametrize("text", RULES)
def test_quiet_readings_change_a_rule_as_any_reading_does(text):
    assert sum(compare(text, seed) for seed in range(8)) > 100


@pytest.mark.slow
@pytest.mark.parametrize("text", RULES)
def test_with_many_seeds(text):
    for seed in range(8, 200):
        compare(text, seed, calm=1)
        compare(text, seed)


@pytest.mark.parametrize("seed", range(8))
def test_quiet_readings_change_an_edited_rule_as_any_reading_does(seed):
    rng, quiet = random.Random(seed), 0
    texts = [one.replace("> 5", f"> {limit}") for one in RULES if "a" in one.split() for limit in (2, 5, 8)]
    batch, general = Recorded(texts[0], 1 << 30), Recorded(texts[0], 1 << 30)
    for step in range(10, 200):
        now_us = step * SECOND // 2
        if rng.random() < 0.2:
            text = rng.choice(texts)
            assert batch.edit(text, now_us) == general.edit(text, now_us)
        readings = [random_reading(rng, 10 * step + at, now_us, calm=3) for at in range(3)]
        results, count = take_batch(batch.rule, readings, now_us)
        assert results == [one for reading in readings for one in general.rule.take(*reading, now_us)]
        assert batch.rule.advance(now_us) == general.rule.advance(now_us)
        assert (batch.rule.rows, batch.rule.size) == (general.rule.rows, general.rule.size), step
        assert batch.restored() == batch.rule.rows
        quiet += count
    assert quiet > 50


def test_an_active_alarm_with_logged_readings_is_restored_as_active_after_an_outage():
    recorded = Recorded("when x > 5 lasting 1s silent 1500ms per all", 1 << 30)
    for sequence, attributes in enumerate([{"x": 0, "note": "n" * 900}, {"x": 7}]):
        recorded.rule.take(RuleInput("p", 1, sequence, 0, msgspec.msgpack.encode(attributes)), attributes, 0)
        recorded.restored()
    assert [one.what for one in recorded.rule.advance(2 * SECOND)] == ["entered", "silent"]
    recorded.restored()
    recorded.rule.pause(3 * SECOND, 9 * SECOND)
    assert recorded.restored() == recorded.rule.rows


def test_a_step_of_the_clock_does_not_turn_the_batch_path_off():
    rule = RunningRule(parse_rule("silent 5s per a"), 0)
    rule.take(RuleInput("p", 1, 1, 0, b"\x80"), {"a": 1}, 0)
    rule.step(60 * SECOND, 0)
    reading = RuleInput("p", 1, 2, 61 * SECOND, b"\x80"), {"a": 1}
    assert rule.allows_quiet(1)
    assert rule.take_quiet([reading], 61 * SECOND) == (list(rule.rows), None)


def received_with_a_rule(text, seed):
    """Return what an MQTT subscriber gets, and the connection point's counters of its rules."""
    rng, fleet = random.Random(seed), Fleet(8)
    fleet.send({0: UnsubscribePacket(2, ("#",))})
    fleet.send({0: SubscribePacket(3, (TopicRequest(f"where/* then {text}/#", 0),))})
    for _ in range(40):
        devices = rng.sample(range(1, 9), rng.randint(1, 8))
        payloads = [{"a": one % 6, "x": rng.choice([0, 1, 1, 3, 3, 7, "off"])} for one in devices]
        packets = (PublishPacket("t", msgspec.json.encode(one)) for one in payloads)
        fleet.send(dict(zip(devices, packets, strict=True)))
        fleet.wait(rng.choice([50, 50, 400]))
    return fleet.got(0), {name: count for name, count in fleet.gauges().items() if name.startswith(("fold", "told"))}


@pytest.mark.full
@pytest.mark.parametrize("text", ["when x > 5 per a", "when x > 5 until x < 2 lasting 100ms silent 1s per a"])
def test_a_subscriber_gets_the_same_results_from_batches(text, monkeypatch):
    packets, counters = received_with_a_rule(text, 1)
    monkeypatch.setattr(fast_paths, "ENABLED", False)
    assert len(packets) > 10
    assert (packets, counters) == received_with_a_rule(text, 1)
