"""Runs the scenario `edge`: `python -m tests.sim.edge --seeds 200`, or `--mutants` to measure their detection."""

import sys

import click

from tests.sim.edge import placed, scenario
from tests.sim.edge.mutants import MUTANTS


@click.command()
@click.option("--seeds", default=100, show_default=True, help="How many seeds to run.")
@click.option("--first", default=0, show_default=True, help="The first of them.")
@click.option("--mutants", is_flag=True, help="Print for every mutant the first seed that catches it.")
@click.option("--reports", is_flag=True, help="Run four gateways with placed reports instead.")
def main(seeds, first, mutants, reports):
    """Run a gateway and a cluster under cuts, crashes, failing disks and wrong clocks."""
    numbers = range(first, first + seeds)
    play = placed.play if reports else scenario.play
    if mutants:
        missed = 0
        for name, (mutant, symptom) in (placed.MUTANTS if reports else MUTANTS).items():
            with mutant():
                failures = ((seed, play(seed).failure or "") for seed in numbers)
                found = next(((seed, failure) for seed, failure in failures if symptom in failure), None)
            print(f"{name}: " + ("not caught" if found is None else f"seed {found[0]}: {found[1][:70]}"), flush=True)
            missed += found is None
        sys.exit(bool(missed))
    outcomes = {seed: play(seed) for seed in numbers}
    failed = {seed: outcome.failure for seed, outcome in outcomes.items() if outcome.failure}
    for seed, failure in failed.items():
        print(f"seed {seed}: {failure}")
    _, *columns = zip(*outcomes.values(), strict=True)
    readings, deliveries, faults = map(sum, columns)
    print(f"{seeds} seeds, {len(failed)} failed: {readings} readings, {deliveries} deliveries, {faults} faults")
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
