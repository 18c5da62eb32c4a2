"""A rule's state (fold) can be saved to a file and restored at any point without changing its results."""

import itertools
import random
from contextlib import closing

import pytest

from actors.broker.storage.dead_letter_files import DeadLetters
from actors.broker.storage.session_store import SessionStore
from bench.folds import RULES
from cluster.connection_point.journal import SaveListening, SaveRule, SaveSession, SaveSubscription
from cluster.rules import records
from cluster.rules.outages import OUTAGES_MAX, Outages
from cluster.rules.parser import parse_rule
from cluster.rules.records import RuleRecorder
from cluster.rules.running import RunningRule
from tests.support.rules.replay import GRACE, SECOND, arrival_of, changes

MORE = (
    "when mean(no2, 5s) > 50 lasting 1s ended_for 1s silent 2s per station",
    "when how_many(station, no2 > 50) >= 2 per all",
    "show sum(no2) within 4s every 2s ordered at time late 1s",
)


@pytest.mark.full(after=2)
@pytest.mark.parametrize("rule", [*RULES.values(), *MORE])
def test_a_rule_restored_from_disk_emits_the_same_results(rule, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(records, "SMALL_ROW_BYTES", 60)
    rng, query = random.Random(rule), parse_rule(rule)
    whole, saved = RunningRule(query, 0), RunningRule(query, 0)
    recorder = RuleRecorder(saved)
    writes = [SaveSession(1, b""), SaveSubscription(1, 0, rule, "block", b"")]
    time = 0.0
    with closing(SessionStore(tmp_path / "sessions.db", DeadLetters(tmp_path / "letters", 1000))) as store:
        for number in range(500):
            time += rng.choice((0, 0.01, 0.1, 0.5))
            now_us = round(time * SECOND)
            attributes = {"station": rng.choice("abc"), "no2": rng.uniform(0, 100), "lat": 40, "lon": -3, "time": time}
            arrival = arrival_of(number, time, attributes)
            assert saved.advance(now_us - GRACE) == whole.advance(now_us - GRACE)
            assert saved.take(arrival, attributes, now_us) == whole.take(arrival, attributes, now_us)
            if rng.random() < 0.5:
                continue
            writes.append(SaveRule(1, 0, *recorder.take()))
            if rng.random() < 0.1:
                store.write(writes)
                writes = []
                saved = RunningRule(query, now_us)
                recorder = RuleRecorder(saved)
                recorder.read(store.read().sessions[0].rule_states[0])
                assert (saved.rows, saved.waiting(), saved.size) == (whole.rows, whole.waiting(), whole.size)
                for running_rule in (saved, whole):
                    running_rule.pause(now_us, now_us + SECOND)


@pytest.mark.full(after=1)
@pytest.mark.parametrize("rule", ["every 1h", "when mean(x, 1h) > 5 per all", "when x > 5 per all ordered"])
def test_a_reading_writes_few_bytes_however_large_the_state_is(rule) -> None:
    running_rule = RunningRule(parse_rule(rule), 0)
    recorder, written = RuleRecorder(running_rule), 0
    for number in range(5000):
        running_rule.take(arrival_of(number, number / 10, {"x": 1.5}), {"x": 1.5}, 1000 * SECOND)
        written += sum(len(record) for _, _, record in recorder.take()[1])
    assert len(running_rule.encoded()) > 50_000
    assert written / 5000 < 200


@pytest.mark.parametrize(
    ("rule", "resent", "told"),
    [
        ("silent 300 per all", [], ["silent 900"]),
        ("silent 300 per all", [130], ["silent 1020"]),
        ("when x > 0 lasting 300 silent 400 per all", [], ["entered 900", "silent 1000"]),
        ("when count(x, 300) > 0 per all", [], ["entered 0", "left 300"]),
    ],
)
def test_a_pause_moves_deadlines_and_no_windows(rule, resent, told) -> None:
    """One reading arrives at 0 s. The connection point is down from 120 to 720 s, then receives the backlog."""
    running_rule = RunningRule(parse_rule(rule), 0)
    found = running_rule.take(arrival_of(0, 0, {"x": 1}), {"x": 1}, 0)
    running_rule.pause(120 * SECOND, 720 * SECOND)
    for time in resent:
        found += running_rule.take(arrival_of(1, time, {"x": 1}), {"x": 1}, 720 * SECOND)
    assert changes(found + running_rule.advance(2000 * SECOND)) == told


@pytest.mark.parametrize(
    ("rule", "accepted_s", "expected"),
    [
        ("when x > 0 lasting 300 per all", 100, ["entered 1200"]),
        ("when x > 0 lasting 300 per all", 500, ["entered 1220"]),
        ("when x > 0 lasting 300 per all", 725, ["entered 1225"]),
        ("silent 300 per all", 100, ["silent 1200"]),
        ("when count(x, 900) < 3 lasting 300 per all", 100, ["entered 1200"]),
        ("when count(x, 900) < 3 lasting 300 per all", 500, ["entered 1220"]),
    ],
)
def test_a_reading_that_is_retransmitted_after_two_outages_counts_neither(rule, accepted_s, expected) -> None:
    """The connection point is down from 120 to 720 s, and from 730 to 930 s."""
    running_rule = RunningRule(parse_rule(rule), 0)
    for begin_s, end_s in ((120, 720), (730, 930)):
        restarted = RunningRule(running_rule.parsed, 0)
        restarted.restore(running_rule.encoded())
        running_rule = restarted
        running_rule.pause(begin_s * SECOND, end_s * SECOND)
    found = running_rule.take(arrival_of(0, accepted_s, {"x": 1}), {"x": 1}, 930 * SECOND)
    assert changes(found + running_rule.advance(1500 * SECOND)) == expected


def test_outages_may_overlap_and_the_oldest_are_merged() -> None:
    assert Outages([(10, 20)]).plus(15, 30).spans == [(10, 30)]
    outages = Outages()
    for begin in range(0, 1000, 10):
        outages = outages.plus(begin, begin + 1)
    assert len(outages.spans) == OUTAGES_MAX
    assert outages.since(950) == 5
    assert outages.since(0) >= 100


@pytest.mark.parametrize(
    ("rule", "is_back", "expected"),
    [
        ("silent 300 per all", False, ["silent 1300"]),
        ("silent 300 per all", True, ["silent 1030"]),
        ("when x > 0 lasting 300 silent 400 per all", False, ["entered 900", "silent 1400"]),
    ],
)
def test_the_grace_after_a_restart_delays_only_silence_and_ends_with_a_reading(rule, is_back, expected) -> None:
    running_rule = RunningRule(parse_rule(rule), 0)
    found = running_rule.take(arrival_of(0, 0, {"x": 1}), {"x": 1}, 0)
    running_rule.pause(120 * SECOND, 720 * SECOND, 400 * SECOND)
    if is_back:
        found += running_rule.take(arrival_of(1, 730, {"x": 1}), {"x": 1}, 730 * SECOND)
    assert changes(found + running_rule.advance(2000 * SECOND)) == expected


@pytest.mark.parametrize("late", [0, 200])
@pytest.mark.parametrize(("back_s", "silent_s"), [(None, 1400), (1200, 1500), (730, 1030)])
def test_a_rule_with_event_time_has_the_same_grace(late, back_s, silent_s) -> None:
    """The last reading before the outage is at 100 s. With `late`, it is still buffered when the outage begins."""
    running_rule, start_s = (
        RunningRule(parse_rule("silent 300 per all at t" + f" late {late}" * bool(late)), 0),
        1_800_000_000,
    )

    def run_until(time_s):
        return [one.what for one in running_rule.advance((start_s + time_s) * SECOND)]

    def take(time_s):
        attributes = {"t": start_s + time_s}
        assert not run_until(time_s)
        assert not running_rule.take(
            arrival_of(time_s, start_s + time_s, attributes), attributes, attributes["t"] * SECOND
        )

    take(1)
    take(100)
    running_rule.pause((start_s + 120) * SECOND, (start_s + 720) * SECOND, 400 * SECOND)
    if back_s is not None:
        take(back_s)
    assert (run_until(silent_s + late - 1), run_until(silent_s + late)) == ([], ["silent"])


def test_a_key_is_not_evicted_before_its_silence_is_due() -> None:
    running_rule, day_us = RunningRule(parse_rule("silent 10d per all"), 0), 86_400 * SECOND
    running_rule.take(arrival_of(0, 0, {}), {}, 0)
    assert [one.what for day in range(20) for one in running_rule.advance(day * day_us)] == ["silent"]
    assert [one.what for one in running_rule.take(arrival_of(1, 20 * day_us, {}), {}, 20 * day_us)] == ["back"]


EXTREMES = (2**64 - 1, -(2**63), 2**63, 1.7e308, -1.7e308, 0, -0.0, True, None, "", "ñ")


@pytest.mark.parametrize(
    "rule",
    [
        *(f"top 3 by {value} desc within 1h distinct k" for value in ("x", "-x", "x * k", "abs(x)")),
        "when sum(-x, 1h) > max(x * x) or last(x) == told(x) or how_many(x, k > 0) > 1 per k",
        "show sum(x), min(-x) as a, mean(x - k) as b every 1s per k at x",
        "every 1h latest x ordered at k",
        "silent 31d per x at k",
    ],
)
def test_whatever_a_reading_may_hold_can_be_saved(rule) -> None:
    running_rule = RunningRule(parse_rule(rule), 0)
    for number, (x, k) in enumerate(itertools.product(EXTREMES, repeat=2)):
        running_rule.take(arrival_of(number, 1, {"x": x, "k": k}), {"x": x, "k": k}, SECOND)
        twin = RunningRule(running_rule.parsed, 0)
        twin.restore(running_rule.encoded())
        assert twin.size == running_rule.size


def test_rows_without_a_subscription_are_removed_when_the_file_is_opened(tmp_path) -> None:
    """An older release without durable rules deletes sessions and subscriptions but leaves their rule state."""
    paths, rows = (tmp_path / "sessions.db", DeadLetters(tmp_path / "letters", 1000)), [(b"r", 0, b"row")]
    with closing(SessionStore(*paths)) as store:
        store.write([SaveSession(1, b""), SaveSubscription(1, 0, "", "block", b""), SaveListening(7)])
        store.write([SaveRule(session, number, [], rows) for session, number in ((1, 0), (1, 1), (2, 0))])
    with closing(SessionStore(*paths)) as store:
        found = store.read()
    assert ([one.rule_states for one in found.sessions], found.listening_us) == ([{0: rows}], 7)
