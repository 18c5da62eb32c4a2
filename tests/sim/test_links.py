"""Linked clusters in the simulator."""

import pytest

from tests.sim.client import Violation
from tests.sim.links.mutants import MUTANTS
from tests.sim.links.world import play
from tests.support.selection import slow


@pytest.mark.full(after=1)
@pytest.mark.parametrize("seed", range(2))
def test_a_ring_delivers_each_reading_once_and_no_interest_remains(seed):
    counts = play(seed, rounds=2)
    assert counts["cuts"]
    assert counts["link crashes"]


@pytest.mark.full
@pytest.mark.parametrize("name", ["counts-for-links", *map(slow, list(MUTANTS)[1:])])
def test_the_mutant_is_caught(name):
    with MUTANTS[name](), pytest.raises(Violation):
        [play(seed, rounds=1 if name == "counts-for-links" else 3) for seed in range(5)]
