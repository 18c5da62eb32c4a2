"""Runs a short exhaustive search of every scope, and checks that the search catches mutants.

`python -m tests.sim.exhaustive` searches further.
"""

import pytest

from tests.selection import slow
from tests.sim.exhaustive import SCOPES, explore

CATCHES = {
    "copy-ends-at-the-first-mark": ("small-unsubscribe", 1_000),
    "no-channel-recording": ("small-unsubscribe", 1_000),
    "tombstone-dropped": ("small-unsubscribe", 1_000),
    "dual-write-ends-at-switch": ("small-subscribe", 5_000),
    "confirmed-by-one-owner": ("small-subscribe", 25_000),
    "swap-on-the-first-marker": ("small-unsubscribe", 1_000),
    "release-by-completion": ("small-order", 15_000),
}
"""For each mutant, the scope that catches it and the number of executions allowed."""


@pytest.mark.parametrize("scope", SCOPES)
@pytest.mark.parametrize("executions", [30, slow(100)])
def test_nothing_is_wrong(scope: str, executions: int) -> None:
    outcome = explore(scope, executions)
    assert outcome.failure is None, "\n".join([*(outcome.schedule or ()), str(outcome.failure)])
    assert outcome.executions >= executions or outcome.complete


@pytest.mark.parametrize("mutant", [name if limit <= 5_000 else slow(name) for name, (_, limit) in CATCHES.items()])
def test_a_mistake_is_found(mutant: str) -> None:
    scope, limit = CATCHES[mutant]
    outcome = explore(scope, limit, mutant)
    assert outcome.failure is not None, f"{mutant} passes {outcome.executions} executions"
    assert outcome.schedule, "no schedule is told"


def test_a_schedule_is_readable_and_the_same_again() -> None:
    first, second = (explore("small-unsubscribe", 1_000, "copy-ends-at-the-first-mark") for _ in range(2))
    assert first.schedule == second.schedule
    assert first.schedule is not None
    assert any(line.startswith("access_point 1 -> matcher 0: Mark(epoch 2)") for line in first.schedule)
