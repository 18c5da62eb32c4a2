"""Measures how many seeds catch each mutant, and which seed catches it first."""

from dataclasses import dataclass

from tests.sim import (
    condition_mutants,
    context_mutants,
    copy_mutants,
    output_mutants,
    process_mutants,
    program_mutants,
    recovery_mutants,
    replacing_mutants,
    retained_mutants,
    rule_mutants,
    users_mutants,
    view_mutants,
)
from tests.sim.mutants import MUTANTS, applied
from tests.sim.run import play

ENTERED = (
    *(rule_mutants, output_mutants, program_mutants, recovery_mutants, replacing_mutants, users_mutants),
    *(retained_mutants, view_mutants, context_mutants, condition_mutants, copy_mutants, process_mutants),
)
"""Modules that register their mutants on import."""

BUGS = ("TypeError", "AttributeError", "NameError", "UnboundLocalError", "ImportError")
"""Exceptions which mean that a mutant is out of date with the code it patches. They do not count as catches."""


@dataclass(frozen=True)
class Detection:
    """A mutant's result: `caught` of `seeds` runs failed; `first` is the first failing seed and `how` its error."""

    name: str
    seeds: int
    caught: int
    first: int | None
    how: str


def is_catch(failure: str | None) -> bool:
    """Return whether a run's failure counts as catching the mutant. Raises AssertionError for an outdated mutant."""
    if failure is not None and failure.startswith(BUGS):
        raise AssertionError(f"the mutant does not fit: {failure}")
    return failure is not None


def detect(name: str, seeds: int) -> Detection:
    """Run a mutant with each seed in `range(seeds)` and count the failures."""
    caught = 0
    first = None
    how = ""
    with applied(name):
        for seed in range(seeds):
            failure = play(seed, MUTANTS[name].scenario).failure
            if is_catch(failure):
                caught += 1
                if first is None:
                    first, how = seed, str(failure)
    return Detection(name, seeds, caught, first, how)


def first_catch(name: str, seeds: int) -> int | None:
    """Return the first seed in `range(seeds)` that catches the mutant, or None."""
    with applied(name):
        return next((seed for seed in range(seeds) if is_catch(play(seed, MUTANTS[name].scenario).failure)), None)
