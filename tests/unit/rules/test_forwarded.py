"""Rules without `at` on the readings that a gateway or link delivers late."""

import itertools
import random

import pytest

from cluster.rules.parser import parse_rule
from cluster.rules.records import RuleRecorder
from cluster.rules.rows import RuleBudget
from cluster.rules.running import RunningRule
from tests.support.rules.replay import GRACE, SECOND, arrival_of

START = 1_800_000_000
WARM = "when x > 8 lasting 10s per k"


class Run:
    """A rule that is restored from its records, and from its migrated state, after each input."""

    def __init__(self, rule):
        self.running_rule = RunningRule(parse_rule(rule), START * SECOND)
        self.recorder, self.disk = RuleRecorder(self.running_rule), {}
        self.results, self.sequences = [], itertools.count(1)

    def _keep(self, results):
        self.results += results
        removed, written = self.recorder.take()
        self.disk = {at: one for at, one in self.disk.items() if at[0] not in removed} | {
            one[:2]: one for one in written
        }
        moved, self.running_rule = RunningRule(self.running_rule.parsed, 0), RunningRule(self.running_rule.parsed, 0)
        self.recorder = RuleRecorder(self.running_rule)
        self.recorder.read(sorted(self.disk.values()))
        moved.restore(self.running_rule.encoded())
        assert moved.encoded() == self.running_rule.encoded()
        return [(one.what, one.at_us / SECOND - START) for one in results]

    def wait(self, until):
        return self._keep(self.running_rule.advance(round((START + until) * SECOND) - GRACE))

    def take(self, arrived, taken=None, **attributes):
        """Let a reading arrive, from the gateway `g` if it was `taken` there."""
        attributes = {"k": "a"} | ({} if taken is None else {"edge.time": START + taken, "publisher": "g"}) | attributes
        before, arrival = self.wait(arrived), arrival_of(next(self.sequences), START + arrived, attributes)
        return before + self._keep(self.running_rule.take(arrival, attributes, arrival.time_us))

    def confirm(self, until, **options):
        self.results += self.running_rule.advance(0)  # a restored rule finds its waiting timers again
        return self._keep(self.running_rule.confirm("g", (START + until) * SECOND, **options))

    def pause(self, begin, end):
        self.running_rule.pause((START + begin) * SECOND, (START + end) * SECOND)
        self.recorder.drop_steps()
        self._keep([])


def test_a_backlog_raises_the_alarm_at_its_own_times():
    run = Run(WARM)
    found = [one for taken in range(26) for one in run.take(100, taken, x=12 if taken < 24 else 4)]
    assert found == [("entered", 10), ("left", 24)]
    assert not run.running_rule.timelines


def test_the_origin_time_counts_only_after_a_link():
    for origin, expected in (({"origin.cluster": "c"}, [("entered", 10)]), ({}, [])):
        run = Run(WARM)
        run.take(100, x=12, **origin, **{"origin.time": float(START)})
        assert run.take(100, x=12, **origin, **{"origin.time": START + 11.0}) == expected


def test_a_cut_is_silence_but_raises_no_alarm_and_holds_no_other_key():
    run = Run("when x > 8 lasting 10s silent 30s per k")
    run.take(0, 0, x=12)
    run.take(1, k="b", x=12)
    assert run.wait(100) == [("entered", 11), ("silent", 30), ("silent", 31)]
    assert run.take(100, 5, x=4) == [("back", 30)]
    assert run.wait(110) == []
    assert run.take(110, 20, x=12) == []
    assert run.take(110, 31, x=12) == [("entered", 30)]


def test_a_quiet_key_waits_for_its_gateway():
    run = Run(WARM)
    run.take(0, 0, x=12)
    assert run.wait(20) + run.confirm(9) == []
    run.running_rule.advance(0)
    assert list(run.running_rule.awaited) == ["g"]
    assert "until 'g' has delivered" in run.running_rule.describe(
        next(iter(run.running_rule.rows)), (START + 20) * SECOND
    )
    assert run.confirm(18) == [("entered", 10)]


def test_a_gateway_that_cannot_be_asked_may_be_in_the_middle_of_its_backlog():
    run = Run(WARM)
    run.take(100, 0, x=12)
    assert run.wait(105) + run.confirm(103, is_assumed=True) + run.take(105, 1, x=4) == []
    run.take(105, 2, x=12)
    assert run.wait(118) + run.confirm(116, is_assumed=True) == [("entered", 12)]


@pytest.mark.parametrize("rule", [WARM, "when x > 8 and count(x, 1m) < 9 lasting 10s per k"])
def test_an_outage_of_this_broker_does_not_stop_the_time_of_the_gateway(rule):
    run = Run(rule)
    run.take(0, 0, x=12)
    run.pause(1, 500)
    assert run.take(501, 11, x=4) == [("entered", 10), ("left", 11)]
    run.take(501, 20, x=12)
    assert run.wait(504) + run.confirm(502) == [("entered", 30)]


def test_a_key_of_several_publishers_waits_for_none():
    run = Run("show count() as n every 10s")
    run.take(1, x=1)
    run.take(2, 2, x=1)
    assert run.wait(13) == [("report", 10)]


def test_a_backlog_closes_its_periods_as_it_goes():
    run = Run("show count() as n every 10s per k")
    found = [one for taken in (1, 12, 15, 25) for one in run.take(100, taken, x=1)] + run.wait(200)
    assert found == [("report", 10), ("report", 20)]
    assert [one.values for one in run.results] == [{"n": 1}, {"n": 2}]


def test_the_results_of_a_condition_count_at_their_arrival():
    run = Run(WARM)
    run.take(100, 0, x=12, condition_scope="all")
    assert run.wait(200) == [("entered", 110)]


def test_a_retired_key_releases_its_memory():
    budget = RuleBudget(10, 1 << 20)
    running_rule, attributes = (
        RunningRule(parse_rule(WARM), START * SECOND, budget=budget),
        {"k": "a", "x": 9, "edge.time": START},
    )
    size = budget.size
    running_rule.take(arrival_of(1, START, attributes), attributes, START * SECOND)
    running_rule.advance((START + 20) * SECOND)
    running_rule.retire({"k": "a"}, (START + 20) * SECOND)
    assert (budget.size, list(running_rule.awaited)) == (size, [])


@pytest.mark.slow(after=1)
@pytest.mark.full
@pytest.mark.parametrize(
    "rule",
    [
        "when x > 4 lasting 5s ended_for 3s per k",
        "when x > 4 lasting 5s per k ordered",
        "when mean(x, 8s) > 4 lasting 2s silent 9s per k",
        "when count(x, 6s) < 2 per k",
        "show sum(x) within 20s every 10s per k",
        "at_most 2 within 10s per k",
        "top 1 by x desc within 10s per k",
        "only x > mean(x, 7s) per k",
    ],
)
def test_any_cuts_give_the_results_of_live_delivery(rule):
    def summary(run):
        kept = [one for one in run.results if one.what not in ("silent", "back")]
        return sorted((one.key, one.at_us, one.what, one.since_us, str(one.values)) for one in kept)

    for seed in range(5):
        rng, live, late = random.Random(seed), Run(rule), Run(rule)
        taken = arrived = 0
        for _ in range(40):
            taken += rng.choice([0.25, 1, 2.5, 7])
            attributes = {"k": rng.choice("ab"), "x": rng.randrange(10)}
            if arrived < taken and rng.random() < 0.5:
                late.wait(taken)
                late.confirm(int(taken) - 2)
            arrived = max(arrived, taken + rng.choice([0, 0, 0, 0, 30])) + rng.choice([0, 0.125])
            live.take(taken, **attributes)
            late.take(arrived, taken, **attributes)
        for run in (live, late):
            run.wait(1002)
            run.confirm(1000)
        assert summary(late) == summary(live) != []


@pytest.mark.parametrize("arrived", [601, 700])
@pytest.mark.parametrize("when", ["x > 8", "x > 8 silent 1h", "last(x) > 8", "max(x, 1h) > 8 and x > 8"])
def test_the_backlog_of_a_former_gateway_neither_cancels_nor_ends_an_alarm(when, arrived):
    run = Run(f"when {when} lasting 10s per k")
    run.take(600, 600, x=12)
    run.wait(arrived)
    run.confirm(arrived - 2)
    for taken in (0, 50, 500):
        run.take(arrived, taken, x=4, publisher="former")
    run.wait(800)
    run.confirm(790)
    assert [one.what for one in run.results] == ["entered"]
    assert run.take(801, 801, x=4) == [("left", 801)]


def test_an_old_backlog_does_not_end_silence():
    run = Run("silent 30s per k")
    run.take(600, 600)
    assert run.take(700, 0, publisher="former") == [("silent", 630)]


def test_an_old_backlog_can_raise_a_late_alarm_and_end_it():
    run = Run("when x > 8 silent 1h per k")
    run.take(600, 600, x=4)
    for taken, x in ((0, 12), (10, 4)):
        run.take(700, taken, x=x, publisher="former")
    assert [(one.what, one.late) for one in run.results] == [("entered", True), ("left", True)]


def test_a_report_that_stops_waiting_counts_the_missing_gateways():
    run = Run("show count() as n every 10s per k late 1m")
    run.take(1, 1)
    run.take(2, 2, publisher="cut")
    assert run.wait(20) + run.confirm(18) + run.wait(71) == []
    assert run.wait(72) == [("report", 10)]
    run.take(80, 3, publisher="cut")
    run.take(100_000, 100_000)  # a day later, the other gateway is no longer awaited
    run.confirm(100_010)
    run.wait(100_012)
    assert [one.values for one in run.results] == [{"n": 2, "missing_gateways": 1}, {"n": 1}]


def reports_behind_gateways(rule, seed, cut_share):
    """Run a report as a connection point does, with four gateways whose cuts end within 50 s, and with migrations."""
    data, faults = random.Random(seed), random.Random(seed + 1)
    running_rule, results = RunningRule(parse_rule(rule), START * SECOND), []
    outboxes, back = {name: [] for name in "abcd"}, dict.fromkeys("abcd", 0)
    for now in range(START, START + 250):
        for name, outbox in outboxes.items():
            if now == START or (now < START + 150 and data.random() < 0.2):
                taken = now - data.random() / 2
                outbox.append({"k": data.choice("xyz"), "x": data.randrange(99), "edge.time": taken, "publisher": name})
            if now < back[name]:
                continue
            while outbox:
                attributes = outbox.pop(0)
                results += running_rule.take(arrival_of(1, now, attributes), attributes, now * SECOND)
            if name in running_rule.awaited:
                results += running_rule.confirm(name, now * SECOND - GRACE)
            if now > back[name] + 5 and faults.random() < cut_share:
                back[name] = now + faults.randrange(50)
        if faults.random() < cut_share:
            running_rule.restore(running_rule.encoded())
        if running_rule.due_us <= now * SECOND - GRACE:
            results += running_rule.advance(now * SECOND - GRACE)
    return [(one.at_us, one.key, one.values) for one in results]


@pytest.mark.slow
@pytest.mark.parametrize("options", ["per k", "within 30s"])
def test_cuts_shorter_than_late_change_no_report(options):
    rule = f"show sum(x), count(), first(x), last(x) every 10s {options} late 1m"
    first = random.SystemRandom().randrange(1 << 32)
    for seed in range(first, first + 200):
        assert reports_behind_gateways(rule, seed, 0.05) == reports_behind_gateways(rule, seed, 0) != [], seed


def test_an_overtaken_backlog_is_late_also_for_a_key_without_state():
    running_rule, results = RunningRule(parse_rule("when x > 8 per k"), START * SECOND), []
    for key, taken, x in (("a", 600, 4), ("a", 0, 12), ("a", 10, 4), ("b", 20, 12)):
        attributes = {"k": key, "x": x, "edge.time": START + taken}
        results += running_rule.take(arrival_of(1, START + 600, attributes), attributes, (START + 600) * SECOND)
    assert [(one.what, one.late) for one in results] == [("entered", True), ("left", True), ("entered", False)]
