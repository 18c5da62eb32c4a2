"""Logs the input and output of each fold (a running rule), and checks them against reference implementations.

When a fold is saved or handed over, the length of its log is recorded, and the resumed fold continues from that prefix.
Input that a crash loses is therefore also lost from the log.

The reference implementations share no code with the folds. `listeners.py` has the clients.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import accumulate, groupby, islice
from typing import Any
from unittest.mock import patch

from cluster.connection_point.rules.rule_resumption import RuleResumption
from cluster.connection_point.rules.runner import RuleRunner
from cluster.rules import records
from cluster.rules.keys import key_of_values
from cluster.rules.rows import RuleInput, RuleResult
from cluster.rules.running import RunningRule
from tests.sim.client import require
from tests.support.rules.models import condition

PERIOD_MS = 200
WINDOW_MS = 300
LASTING_MS = 50


@dataclass
class Log:
    """The readings that one fold consumed (`taken`) and the results that it emitted (`told`).

    late: Whether a reading arrived too late, so that the results differ from those by event time.
    pauses: For each crash of its connection point: the crash time, the restart time and the results so far.
    waited_us: By a reading's station and time, how long it may have been unread inside the broker, which is no silence.
    is_complete: Whether all due results have been emitted.
    """

    taken: list[tuple[RuleInput, dict[str, Any]]] = field(default_factory=list)
    told: list[RuleResult] = field(default_factory=list)
    late: bool = False
    pauses: list[tuple[int, int, int]] = field(default_factory=list)
    waited_us: dict[tuple[Any, int], int] = field(default_factory=dict)
    is_complete: bool = False

    def copy(self) -> Log:
        """Return an independent copy of the log."""
        return Log([*self.taken], [*self.told], self.late, [*self.pauses], {**self.waited_us})

    def require_told(self, found: list[Any], expected: list[Any]) -> None:
        """Check that the results equal `expected`, or a prefix of it if the log is incomplete."""
        require(found == (expected if self.is_complete else expected[: len(found)]), f"told {found}, not {expected}")


def _counted(log: Log) -> None:
    values = [one.values for one in log.told if one.what == "report"]
    require(values == [{"n": count} for count in range(1, len(log.taken) + 1)], f"{len(log.taken)} counted as {values}")


def _hysteresis(log: Log) -> None:
    on: dict[str, bool] = {}
    expected = []
    for arrival, attributes in log.taken:
        station = attributes.get("station")
        if station is not None and (attributes["a"] < 3 if on.get(station) else attributes["a"] > 4):
            on[station] = not on.get(station)
            expected.append(("entered" if on[station] else "left", arrival))
    found = [(one.what, one.arrival) for one in log.told]
    require(found == expected, f"told {found}, expected {expected}")


def _first(log: Log) -> None:
    """Check the results by recomputing the whole window at each point in time."""
    if log.late:
        return
    times: list[int] = []
    for arrival, _ in log.taken:
        times.append(max(arrival.time_us, times[-1] if times else 0))
    given: set[int] = set()
    expected = []
    span = WINDOW_MS * 1000
    for now in sorted({*times, *(time + span for time in times)}):
        before = [place for place, time in enumerate(times) if now - span < time < now]
        arriving = [place for place, time in enumerate(times) if time == now]
        for have in range(len(arriving) + 1):
            here = [*before, *arriving[:have]]
            for place in sorted(here, key=lambda place: (log.taken[place][1]["a"], -place))[:2]:
                if place not in given:
                    given.add(place)
                    expected.append((now, log.taken[place][0]))
    found = [(one.at_us, one.arrival) for one in log.told]
    log.require_told(found, expected)


def _periodical(log: Log) -> None:
    given = [one.arrival for one in log.told if one.arrival is not None]
    names = [(one.publisher, one.instance, one.sequence) for one in given]
    require(len(set(names)) == len(names), f"given twice: {names}")
    for publisher in {one.publisher for one, _ in log.taken}:
        own = [(one.instance, one.sequence) for one in given if one.publisher == publisher]
        taken = [(one.instance, one.sequence) for one, _ in log.taken if one.publisher == publisher]
        log.require_told(own, taken)


def _by_station(log: Log) -> dict[str, list[tuple[int, Any]]]:
    """Return (time, `a`) of the readings by station. Stations with out-of-order readings are omitted, because their
    results depend on the state that the fold still holds for the key.
    """
    found: dict[str, list[tuple[int, Any]]] = {}
    for arrival, attributes in log.taken:
        if "station" in attributes:
            found.setdefault(attributes["station"], []).append((arrival.time_us, attributes["a"]))
    return {name: own for name, own in found.items() if own == sorted(own, key=lambda one: one[0])}


def _require_begun(log: Log, expected: dict[str, list[tuple[float, str]]]) -> None:
    """Check each station's results against `expected`."""
    for station, due in expected.items():
        found = [(one.at_us, one.what) for one in log.told if one.key == key_of_values((station,))]
        log.require_told(found, due)


def _require_alternating(log: Log, words: tuple[str, str], length_ms: int, holds: Callable[[int], bool]) -> None:
    """Check the invariants that survive late readings and crashes: the two `words` alternate, and the first takes
    `length_ms` excluding pauses and is the final result if `holds` for the station's last reading.
    """
    newest = {attributes["station"]: attributes["a"] for _, attributes in log.taken if "station" in attributes}
    for station, a in newest.items():
        found = [one.what for one in log.told if one.key == key_of_values((station,))]
        require(found == [words[place % 2] for place in range(len(found))], f"{station}: told {found}")
        require(not log.is_complete or len(found) % 2 == holds(a), f"{station}: told {found}, and a is {a}")
    for begin_us, end_us, before in log.pauses:
        for one in log.told[before:]:
            if one.what == words[0] and one.since_us <= begin_us < one.at_us:
                listened_us = one.at_us - one.since_us - (end_us - begin_us)
                require(listened_us >= length_ms * 1000, f"{one.what} after {listened_us} µs besides a pause")


def _lasting(log: Log) -> None:
    _require_alternating(log, ("entered", "left"), LASTING_MS, lambda a: a > 3)
    if not log.late and not log.pauses:
        span = LASTING_MS * 1000
        _require_begun(
            log,
            {
                station: condition(readings, lambda a: a > 3, lambda a: a <= 3, span, span)
                for station, readings in _by_station(log).items()
            },
        )


def _silent(log: Log) -> None:
    _require_alternating(log, ("silent", "back"), WINDOW_MS, lambda a: True)
    if log.late or log.pauses:
        return
    expected: dict[str, list[tuple[float, str]]] = {}
    for station, readings in _by_station(log).items():
        due = expected[station] = []
        for (time, _), following in zip(readings, [*readings[1:], None], strict=True):
            waited_us = 0 if following is None else log.waited_us.get((station, following[0]), 0)
            if following is None or following[0] - time >= WINDOW_MS * 1000 + (waited_us and waited_us + 1):
                due.append((time + WINDOW_MS * 1000, "silent"))
                if following is not None:
                    due.append((following[0], "back"))
    _require_begun(log, expected)


def _thinned(log: Log) -> None:
    if not log.late:
        periods = accumulate((arrival.time_us // (PERIOD_MS * 1000) for arrival, _ in log.taken), max)
        groups = groupby(zip(periods, log.taken, strict=True), key=lambda one: one[0])
        expected = [arrival for _, group in groups for _, (arrival, _) in islice(group, 2)]
        log.require_told([one.arrival for one in log.told], expected)


def _changed(log: Log) -> None:
    expected = [next(group)[0] for _, group in groupby(log.taken, key=lambda one: one[1]["a"])]
    log.require_told([one.arrival for one in log.told], expected)


def _reported(log: Log) -> None:
    reports = [(one.at_us, one.values["n"]) for one in log.told if one.values]
    require(not log.is_complete or sum(n for _, n in reports) == len(log.taken), f"{reports} of {len(log.taken)}")
    if not log.late:
        ends = Counter((arrival.time_us // (PERIOD_MS * 1000) + 1) * PERIOD_MS * 1000 for arrival, _ in log.taken)
        log.require_told(reports, sorted(ends.items()))


COUNTING = "exists id then show count() as n"
RULES: dict[str, Callable[[Log], None]] = {
    COUNTING: _counted,
    f"exists id then at_most 2 within {PERIOD_MS}ms": _thinned,
    "exists a then only a != told(a) per all": _changed,
    f"exists id then show count() as n every {PERIOD_MS}ms ordered": _reported,
    "exists a then when a > 4 until a < 3 per station": _hysteresis,
    f"exists a then top 2 by a asc within {WINDOW_MS}ms": _first,
    f"exists a then when a > 3 lasting {LASTING_MS}ms ended_for {LASTING_MS}ms per station": _lasting,
    f"exists a then silent {WINDOW_MS}ms per station": _silent,
    f"exists id then every {PERIOD_MS}ms urgent a > 6": _periodical,
}
"""Maps each rule to a function that checks a fold's log and raises Violation for a wrong result."""


class RuleLogs:
    """The logs of all folds in a run. `died_us` holds the time of each connection point's last crash, by slot."""

    def __init__(self) -> None:
        self.all: dict[RunningRule, Log] = {}
        self.died_us: dict[int, int] = {}
        self.rejoining_us = 0
        """The total time for which restarted connection points have waited for the cluster's recovery."""
        self._restarted_us: dict[RuleRunner, int] = {}  # of those that still wait
        self._saved: list[Log] = []

    def of(self, running_rule: RunningRule) -> Log:
        """Return a fold's log."""
        return self.all.setdefault(running_rule, Log())

    @contextmanager
    def noted(self) -> Iterator[None]:
        """Patch the folds to log their input and output while the context is active."""
        take, numbered, head, resume = RunningRule.take, RunningRule._numbered, RunningRule.head, RunningRule.resume
        restore, tick, take_quiet = RuleResumption.restore, RuleRunner.tick, RunningRule.take_quiet

        def noted_take(running_rule, arrival, attributes, now_us, waited_us=0):
            log = self.of(running_rule)
            # A wait cannot excuse a deadline that the rule's clock has already reached: that timer has fired.
            excused_us = min(waited_us, max(arrival.time_us - running_rule.clock_us - 1, 0))
            log.waited_us.setdefault((attributes.get("station"), arrival.time_us), excused_us)
            log.taken.append((arrival, attributes))
            log.late = log.late or arrival.time_us < running_rule.clock_us
            return take(running_rule, arrival, attributes, now_us, waited_us)

        def noted_take_quiet(running_rule, readings, now_us):
            seen = []
            keys, other = take_quiet(running_rule, (seen.append(one) or one for one in readings), now_us)
            log = self.of(running_rule)
            log.taken += seen[: len(keys)]
            log.late = log.late or any(arrival.time_us < running_rule.clock_us for arrival, _ in seen[: len(keys)])
            return keys, other

        def noted_numbered(running_rule, told):
            self.of(running_rule).told += told
            return numbered(running_rule, told)

        def noted_head(running_rule):
            state = head(running_rule)
            state.query += f"#{len(self._saved)}"
            self._saved.append(self.of(running_rule).copy())
            return state

        def noted_resume(running_rule, state, *more):
            if "#" not in state.query:  # an edit of a condition, which starts a new log
                resume(running_rule, state, *more)
                return
            state.query, _, place = state.query.rpartition("#")
            resume(running_rule, state, *more)
            self.all[running_rule] = self._saved[int(place)].copy()

        def noted_restore(resumption, recovered):
            restore(resumption, recovered)
            rule_runner = resumption._rule_runner
            for session in rule_runner._table.sessions.values():
                for subscription in session.rule_subscriptions.values():
                    log = self.of(subscription.running_rule)
                    self._restarted_us[rule_runner] = rule_runner._clock.time_us
                    log.pauses.append(
                        (self.died_us[rule_runner._membership.slot], rule_runner._clock.time_us, len(log.told))
                    )

        def checked_tick(rule_runner):
            before, clock_us = rule_runner._counters["told"], rule_runner.clock_us
            tick(rule_runner)
            membership, now_us = rule_runner._membership, rule_runner._clock.time_us
            held_us = max(clock_us, now_us - rule_runner.allowance.length_us())
            require(rule_runner.clock_us <= held_us, "the rules' clock has passed readings that wait")
            if membership.view is not None and not membership.recovering:
                self.rejoining_us += now_us - self._restarted_us.pop(rule_runner, now_us)
            require(
                not rule_runner._membership.recovering or rule_runner._counters["told"] == before,
                "told by the clock during a recovery",
            )
            for session in rule_runner._table.sessions.values():
                for subscription in session.rule_subscriptions.values():
                    running_rule = subscription.running_rule
                    if running_rule is not None:
                        require(
                            running_rule._scheduled.keys() <= running_rule.rows.keys(), "a timer of a row that is gone"
                        )
                        require(
                            all(running_rule.due_us <= row.due_us for row in running_rule.rows.values()),
                            "a row without its timer",
                        )

        with (
            patch.multiple(
                RunningRule, take=noted_take, _numbered=noted_numbered, head=noted_head, resume=noted_resume
            ),
            patch.object(RunningRule, "take_quiet", noted_take_quiet),
            patch.object(RuleResumption, "restore", noted_restore),
            patch.object(RuleRunner, "tick", checked_tick),
            patch.object(records, "SMALL_ROW_BYTES", 100),  # also exercise incremental saving of rows
        ):
            yield

    def check(self, *, valid: bool) -> None:
        """Check every log. `valid` means that COUNTING also gets valid publications, unordered with live ones."""
        for running_rule, log in self.all.items():
            rule = next(rule for rule in RULES if rule.endswith(running_rule.parsed.text))
            names = [((one.publisher, one.instance), one.sequence) for one, _ in log.taken]
            last: dict[tuple[str, int], int] = {}
            for key, sequence in sorted(names) if valid and rule == COUNTING else names:
                require(last.get(key, 0) < sequence, f"{rule} took {key}'s {sequence} after {last.get(key)}")
                last[key] = sequence
            RULES[rule](log)
