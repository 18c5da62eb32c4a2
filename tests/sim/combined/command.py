"""The command line of a simulation that runs by seed."""

import gc
import sys
import time
from contextlib import nullcontext

import click


def command(play, mutants, summary):
    """Return a command that calls `play` with a range of seeds, optionally under one of the `mutants`."""

    @click.command(help=summary)
    @click.option("--seeds", default=300, show_default=True, help="How many seeds to run.")
    @click.option("--first", default=0, show_default=True, help="The first of them.")
    @click.option("--replay", type=int, help="Print the trace of one seed.")
    @click.option("--mutant", type=click.Choice(sorted(mutants)), help="Break the product in this way first.")
    def main(seeds, first, replay, mutant, **options):
        gc.set_threshold(50_000)  # the default spends a tenth of the time on collections
        began, failed, deliveries = time.process_time(), [], 0
        chosen = range(first, first + seeds) if replay is None else [replay]
        with nullcontext() if mutant is None else mutants[mutant]():
            for seed in chosen:
                outcome = play(seed, **options)
                deliveries += outcome.deliveries
                if replay is not None:
                    print("\n".join(outcome.trace))
                if outcome.failure is not None:
                    failed.append(seed)
                    print(f"seed {seed}: {outcome.failure}", flush=True)
        used_s = time.process_time() - began
        print(f"{len(chosen)} seeds, {len(failed)} failed: {deliveries} deliveries, {used_s:.1f} s of processor time")
        sys.exit(bool(failed) and mutant is None)

    return main
