"""An exit point joins results that come in parts, and releases many matches in parts."""

import random

import pytest
from msgspec.structs import replace

from cluster.exit_point import machine
from cluster.messages import Again, Deliver, RoundEnded, client_key
from cluster.wire.parts import divide_result
from tests.support.cluster.exit_point import PUBLISHER, Bench, result, run

READER = client_key(1, 5)


class Patient(Bench):
    """Also accepts requests for another round."""

    def __init__(self):
        self.sent, self.has_more = [], False
        super().__init__()

    def feed(self, event):
        instructions = self.machine.handle(event)
        self.has_more = any(type(one) is Again for one in instructions)
        self.sent += [(one.peer, one.message) for one in instructions if type(one) is not Again]

    def matches_by_round(self):
        """End rounds until nothing is left, and return the matches of each. The messages stay in `sent`."""
        totals = [self._matches()]
        while len(totals) == 1 or self.has_more:
            self.feed(RoundEnded())
            totals.append(self._matches())
        return [after - before for before, after in zip([0, *totals], totals, strict=False)]

    def _matches(self):
        return sum(len(message.numbers) // 4 for _, message in self.sent if type(message) is Deliver)

    def confirm_all(self, tokens):
        for slot, token in tokens:
            self.delivered(token, connection_point=slot)


def in_parts(whole, rng):
    parts = []
    while (count := sum(one.count for one in whole.runs)) > 1 and rng.random() < 0.8:
        head, whole = divide_result(whole, rng.randrange(1, count))
        parts.append(head)
    return [*parts, whole]


@pytest.mark.parametrize("seed", range(30))
def test_matchers_may_divide_a_batch_differently(seed):
    rng = random.Random(seed)
    runs = [run("p", 1, 7), run("q", 4, 1, client=PUBLISHER + 1), run("r", 9, 4, client=PUBLISHER + 2)]
    wholes = [
        result(
            runs,
            {place: {READER: [matcher]} for place in range(12) if place not in (2, 9) and rng.random() < 0.6},
            expect=(0, 1, 2),
            rejected=[(2, "bad"), (9, "worse")],
        )
        for matcher in range(3)
    ]
    outcomes = []
    for lanes in [[whole] for whole in wholes], [in_parts(whole, rng) for whole in wholes]:
        bench = Patient()
        while busy := [matcher for matcher, lane in enumerate(lanes) if lane]:
            bench.join(lanes[matcher := rng.choice(busy)].pop(0), matcher)
        tokens, notifications = bench.tokens(), bench.handed()
        bench.confirm_all(rng.sample(tokens, len(tokens)))
        outcomes.append((notifications, sorted(bench.acknowledged())))
    assert outcomes[0] == outcomes[1]


@pytest.mark.parametrize("has_matches", [False, True])
def test_the_head_of_a_run_is_not_acknowledged_before_its_rest(has_matches):
    bench = Patient()
    head, rest = divide_result(result([run(count=4)], {0: {READER: [1]}} if has_matches else {}), 2)
    bench.join(head)
    bench.confirm_all(bench.tokens())
    assert not bench.acknowledged()
    bench.join(rest)
    assert bench.acknowledged() == [(PUBLISHER, 4, [])]


def test_a_large_fan_out_is_released_in_several_rounds(monkeypatch):
    monkeypatch.setattr(machine, "ROUND_NS", 100_000)  # a thousand matches
    bench = Patient()
    bench.join(result([run(count=100)], {place: {READER + at: [1] for at in range(100)} for place in range(100)}))
    rounds = bench.matches_by_round()
    assert sum(rounds) == 10_000
    assert max(rounds) <= 3000
    bench.confirm_all(bench.tokens())
    assert [sequence for _, session, _, sequence, _, _ in bench.handed() if session == 5] == list(range(1, 101))
    assert bench.acknowledged() == [(PUBLISHER, 100, [])]


def test_batches_that_waited_for_a_slow_one_are_released_in_several_rounds(monkeypatch):
    monkeypatch.setattr(machine, "ROUND_NS", 100_000)
    bench = Patient()
    for number in [*range(2, 21), 1]:
        bench.join(result([run(first=number)], {0: {READER: list(range(500))}}, sequence=number))
    assert bench.matches_by_round() == [1000] * 10


def test_the_readings_of_one_message_stay_together(monkeypatch):
    monkeypatch.setattr(machine, "ROUND_NS", 1)
    bench, runs = Patient(), [replace(run(count=3), split=b"message"), run("q", count=2)]
    bench.join(result(runs, {place: {READER: [1]} for place in range(5)}))
    assert bench.matches_by_round() == [3, 1, 1]
