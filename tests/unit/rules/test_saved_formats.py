"""Tests that rule state saved by earlier releases still loads, and that each rule resumes correctly.

`uv run python -m tests.unit.rules.test_saved_formats` adds a file for the current format. Never rewrite old files.
"""

from pathlib import Path
from unittest.mock import patch

import msgspec
import pytest

from cluster.rules import records
from cluster.rules.parser import parse_rule
from cluster.rules.records import RuleRecord, RuleRecorder
from cluster.rules.running import RunningRule
from cluster.rules.saved_state import FORMAT
from tests.support.rules.replay import SECOND, arrival_of, changes

RULES = (
    "when mean(x, 5s) > 4 and last(x) > 0 and how_many(k) > 0 lasting 2s per k",
    "when x > 4 ended_for 3s silent 5s per k",
    "silent 5s per k",
    "top 2 by x desc within 10s distinct k",
    "at_most 2 within 10s per k",
    "every 10s latest k",
    "only x > told(x) per k",
    "show mean(x) within 10s every 5s per k ordered",
    "show sum(x)",
    "only x > previous(x) and increase(x, 5s) > first(x, 3 readings) - 9 per k",
    "top 1 by x desc within 10s latest k",
    'show first(x), last(x), increase(x) every 10s timezone "Europe/Madrid" per k',
    "when x > 4 lasting 2s silent 5s per k at t late 3s",
    "show mean(x) every 5s per k at t",
)
Saved = dict[str, list[RuleRecord]]
SAVED = 7
"""Number of readings that each fold had processed when it was saved."""


def path_of(format: int) -> Path:
    return Path(__file__).with_name(f"saved_format_{format}.json")


def feed(running_rule, seconds):
    """Feed the fold one reading at each of these seconds and return the rule's results."""
    told = []
    for second in seconds:
        attributes = {"k": "ab"[second % 2], "x": second * 7 % 10} | ({"t": second} if running_rule.parsed.at else {})
        told += running_rule.advance((second - 2) * SECOND)
        told += running_rule.take(arrival_of(second, second, attributes), attributes, second * SECOND)
    return told


@pytest.mark.parametrize("format", range(1, FORMAT + 1))
def test_each_rule_goes_on_from_its_records(format) -> None:
    saved = msgspec.json.decode(path_of(format).read_bytes(), type=Saved)
    assert any(part for found in saved.values() for _, part, _ in found), "some rows have steps"
    for rule, found in saved.items():
        whole, read = RunningRule(parse_rule(rule), 0), RunningRule(parse_rule(rule), 0)
        feed(whole, range(SAVED))
        RuleRecorder(read).read(found)
        later = [*range(SAVED, 15), 100]
        assert feed(read, later) == feed(whole, later) != [], rule


YEAR = 365 * 86_400 * SECOND
ONE_CLOCK = {
    "silent 5s per k at t": ["silent 10", "silent 11", "back 14"],
    "when x > 1 lasting 8s per k at t": ["entered 13", "entered 10"],
    "show sum(x) every 10s per k at t late 1s": ["report 10", "report 10"],
    "only x > 1 per k ordered at t late 3s": ["reading 5", "reading 4", "reading 6"],
}
"""Rules with `at` that were saved in format 1, and their results when a replay continues with one key at 14 s."""


def with_one_clock(rule, now_us):
    saved = msgspec.json.decode(Path(__file__).with_name("saved_one_clock.json").read_bytes(), type=Saved)
    running_rule = RunningRule(parse_rule(rule), now_us)
    recorder = RuleRecorder(running_rule)
    recorder.read(saved[rule])
    running_rule.pause(now_us - 60 * SECOND, now_us)
    removed, written = recorder.take()
    disk = {one[:2]: one for one in (*(one for one in saved[rule] if one[0] not in removed), *written)}
    upgraded = RunningRule(running_rule.parsed, now_us)
    RuleRecorder(upgraded).read(sorted(disk.values()))
    return upgraded


@pytest.mark.parametrize(("rule", "expected"), ONE_CLOCK.items())
def test_keys_that_shared_a_clock_follow_it_until_their_next_reading(rule, expected) -> None:
    attributes = {"k": "a", "x": 9, "t": 14}
    results = with_one_clock(rule, YEAR).take(arrival_of(14, YEAR / SECOND, attributes), attributes, YEAR)
    assert changes(results) == expected


def test_an_upgrade_makes_no_live_key_silent() -> None:
    running_rule = with_one_clock("silent 5s per k at t", 67 * SECOND)
    for key in "ab":
        attributes = {"k": key, "t": 67}
        assert running_rule.take(arrival_of(67, 67, attributes), attributes, 67 * SECOND) == []
    assert changes(running_rule.advance(80 * SECOND)) == ["silent 72", "silent 72"]


def records_of(rule: str) -> list[RuleRecord]:
    """Return the records of a fold that was saved before and after its last reading."""
    running_rule = RunningRule(parse_rule(rule), 0)
    recorder, disk = RuleRecorder(running_rule), {}
    for seconds in (range(SAVED - 1), [SAVED - 1]):
        feed(running_rule, seconds)
        removed, written = recorder.take()
        disk = {place: one for place, one in disk.items() if place[0] not in removed} | {
            one[:2]: one for one in written
        }
    return sorted(disk.values())


if __name__ == "__main__":
    with patch.object(records, "SMALL_ROW_BYTES", 0), path_of(FORMAT).open("xb") as file:
        file.write(msgspec.json.encode({rule: records_of(rule) for rule in RULES}) + b"\n")
