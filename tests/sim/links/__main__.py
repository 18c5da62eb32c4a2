"""Runs the simulation of linked clusters."""

import contextlib
import sys
from collections import Counter

import click

from tests.sim.client import Violation
from tests.sim.links.mutants import MUTANTS
from tests.sim.links.world import play


@click.command()
@click.option("--seeds", default=10, show_default=True, help="How many seeds to run.")
@click.option("--first", default=0, show_default=True, help="The first of them.")
@click.option("--mutant", type=click.Choice(sorted(MUTANTS)), help="Run with a deliberate bug.")
def main(seeds, first, mutant):
    """Check that three linked clusters deliver each reading once, and that no interest remains."""
    totals, failures = Counter(), 0
    with MUTANTS[mutant]() if mutant else contextlib.nullcontext():
        for seed in range(first, first + seeds):
            try:
                totals += play(seed)
            except Violation as violation:
                print(f"seed {seed}: {violation}", flush=True)
                failures += 1
    print(f"{seeds - failures} of {seeds} seeds passed: " + ", ".join(f"{n:,} {what}" for what, n in totals.items()))
    sys.exit(bool(failures))


if __name__ == "__main__":
    main()
