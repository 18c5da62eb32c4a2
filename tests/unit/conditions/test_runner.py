"""The condition runner in isolation: credit, queue gaps, and rules that lose their state or end."""

import msgspec
import pytest

from cluster.conditions.publication import ResultLimits
from cluster.conditions.runner import ConditionRunner
from cluster.language import FilterLimits
from cluster.messages import Definition
from cluster.wire import frames
from cluster.wire.columns import UINT32, UINT64, pack

PAYLOAD = msgspec.msgpack.encode({"reason": "too much"})


def resumed(window=100, *, restarted=False):
    definition = Definition("c", "true", "every 1s", restarted=restarted)
    runner = ConditionRunner(definition, ResultLimits(FilterLimits(), 256, 999, 999, 999), 99)
    runner.receive(frames.Welcome(1, 1, 1, window, 1 << 20, 1 << 20, 256, 999, 1, True, bytes(4)), 0)
    return runner


def tell(runner, *numbers, what="reading", offset=100):
    """Feed the runner results at positions `offset + number`; return its response."""
    count = len(numbers)
    columns = bytes(4 * count), bytes(8 * count), pack(UINT32, [len(PAYLOAD)] * count), b"", b"", PAYLOAD * count
    positions = pack(UINT64, [offset + number for number in numbers])
    facts = [frames.Facts(number, what, None, 0) for number in numbers]
    return runner.receive(frames.Notify([("p", 1, 0)], *columns, positions, facts=facts), 0)


def acknowledge(runner, upto):
    return runner.receive(frames.Acknowledged(upto, 2, 1 << 20, []), 0)


def test_results_are_published_within_the_credit_and_settled_when_acknowledged():
    runner = resumed(window=2)
    (first,) = tell(runner, 7, 8, 9)
    consumed, second = acknowledge(runner, 7)
    assert (first.first_sequence, len(first.keys), consumed, second.first_sequence) == (7, 2, frames.Consumed(107), 9)


def test_after_a_gap_it_reconnects_once_everything_earlier_is_acknowledged():
    runner = resumed()
    assert [len(one.keys) for one in tell(runner, 1, 5)] == [1]
    assert acknowledge(runner, 1) == [frames.Consumed(101), frames.Goodbye()]


@pytest.mark.parametrize(("restarted", "position"), [(False, 101), (True, 101), (False, 1)])
def test_nothing_is_published_of_a_rule_that_has_lost_its_state(restarted, position):
    """Only the very first result of a definition that has replaced another one may be `restarted`."""
    runner = resumed(restarted=restarted)
    assert tell(runner, 1, what="restarted", offset=position - 1) == tell(runner, 2) == []
    assert runner.report.outcome == "lost"


def test_the_end_of_a_rule_is_published_once_before_it_is_reported():
    runner = resumed()
    assert len(tell(runner, 3, 0, what="ended")) == 1
    assert runner.report.outcome == "running"
    assert acknowledge(runner, 3) == []
    assert (runner.report.outcome, runner.report.reason) == ("failed", "too much")
