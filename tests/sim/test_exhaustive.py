"""Runs a short exhaustive search of every scope, and checks that the search catches mutants.

`python -m tests.sim.exhaustive` searches further.
"""

from functools import cache

import pytest

from tests.sim.exhaustive import SCOPES, explore
from tests.support.selection import slow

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


def search_for(mutant):
    scope, limit = CATCHES[mutant]
    return explore(scope, limit, mutant)


first_search_for = cache(search_for)


@pytest.mark.full(after=1)
@pytest.mark.parametrize("scope", SCOPES)
@pytest.mark.parametrize("executions", [10, slow(100)])
def test_nothing_is_wrong(scope: str, executions: int) -> None:
    outcome = explore(scope, executions)
    assert outcome.failure is None, "\n".join([*(outcome.schedule or ()), str(outcome.failure)])
    assert outcome.executions >= executions or outcome.complete


@pytest.mark.full
@pytest.mark.parametrize("mutant", [name if limit <= 1_000 else slow(name) for name, (_, limit) in CATCHES.items()])
def test_a_mistake_is_found(mutant: str) -> None:
    outcome = first_search_for(mutant)
    assert outcome.failure is not None, f"{mutant} passes {outcome.executions} executions"
    assert outcome.schedule, "no schedule is told"


@pytest.mark.full
def test_a_schedule_is_readable_and_the_same_again() -> None:
    first, second = (search("copy-ends-at-the-first-mark") for search in (first_search_for, search_for))
    assert first.schedule == second.schedule
    assert first.schedule is not None
    assert any(line.startswith("access_point 1 -> matcher 0: Mark(epoch 2)") for line in first.schedule)
