"""The explorer's command: `uv run python -m tests.sim.explorer`. Each failure prints the command that repeats it."""

import multiprocessing
import sys
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from contextlib import nullcontext

import click

from cluster.index import warm
from tests.sim.explorer.mutants import MUTANTS
from tests.sim.explorer.operations import OPERATIONS
from tests.sim.explorer.schedule import Crash, Schedule
from tests.sim.explorer.search import PASSES, Replay, explore, kind_of, shortest
from tests.sim.explorer.states import CLIENTS


@click.command(help="Run every operation against every state of a client, with held lanes and crashes.")
@click.option("--operation", "operations", multiple=True, type=click.Choice(list(OPERATIONS)), help="Default: all.")
@click.option("--pass", "passes", multiple=True, type=click.Choice(list(PASSES)), help="Default: all.")
@click.option("--one-in", default=1, help="Run only a sample of the schedules with faults.")
@click.option("--first", default=0, help="The seed, which orders the deliveries.")
@click.option("--seeds", default=1, help="How many seeds to run.")
@click.option("--jobs", default=2, show_default=True, help="How many processes run at once.")
@click.option("--shorten", default=5, show_default=True, help="For how many failures to search a shorter schedule.")
@click.option("--mutant", type=click.Choice(sorted(MUTANTS)), help="Break the product in this way first.")
@click.option("--clients", default=",".join(CLIENTS), help="The clients of `states.py`, separated by commas.")
@click.option("--replay", is_flag=True, help="Print the trace of one schedule, with the faults of the next options.")
@click.option("--hold", default="", help="A lane such as ep0>cp2, or a disk such as cp2.")
@click.option("--crash", help="A process such as ep0, or coordinator.")
@click.option("--step", default="before", help="When it crashes: before, stuck, or a step such as cp:CancelMove.")
@click.option("--late", is_flag=True, help="The publishers retransmit only after the operation.")
def main(operations, passes, one_in, first, seeds, jobs, shorten, mutant, clients, replay, hold, crash, step, late):
    warm()  # compiles the index once for all forks
    clients = tuple(filter(None, clients.split(",")))
    if unknown := set(clients) - CLIENTS.keys():
        raise click.UsageError(f"unknown clients: {sorted(unknown)}; they are {', '.join(CLIENTS)}")
    with nullcontext() if mutant is None else MUTANTS[mutant]():
        if replay and len(operations) != 1:
            raise click.UsageError("--replay needs one --operation")
        if replay:
            crash = crash and Crash(crash, step, late)
            sys.exit(show(Schedule(operations[0], clients, first, hold, crash)))
        searches = [
            (name, PASSES[name](Schedule(operation, clients, seed), one_in))
            for name in passes or PASSES
            for operation in operations or OPERATIONS
            for seed in range(first, first + seeds)
        ]
        sys.exit(run(searches, jobs, shorten, f" --mutant {mutant}" if mutant else ""))


def show(schedule):
    results = explore(Replay(schedule), is_traced=True)
    findings = [text for one in results for text in one.findings.values()]
    print("\n".join(findings) or ("passed" if results else "this schedule does not occur"))
    return int(bool(findings) or not results)


def run(searches, jobs, shorten, options):
    began, counts, excuses, failures = time.monotonic(), Counter(), Counter(), {}
    with ProcessPoolExecutor(jobs, multiprocessing.get_context("fork")) as pool:
        for (name, search), results in zip(searches, pool.map(explore, [one for _, one in searches]), strict=True):
            failing = [one.schedule for one in results if one.findings]
            example = f", such as {failing[0].command()}{options}" if failing else ""
            print(f"{search.schedule.operation}, {name}: {len(failing)} of {len(results)} failed{example}", flush=True)
            counts.update({name: len(results), "failed": len(failing)})
            excuses.update(excuse for one in results for excuse in one.excuses)
            for result in results:
                for client, text in result.findings.items():
                    failures.setdefault((client, kind_of(text)), []).append(result)
        ranked = sorted(failures.items(), key=lambda item: -len(item[1]))
        firsts, clients = [found[0] for _, found in ranked], [client for (client, _), _ in ranked]
        firsts[:shorten] = pool.map(shortest, firsts[:shorten], clients)
    for ((client, _), found), result in zip(ranked, firsts, strict=True):
        print(f"{result.findings[client]} (in {len(found)} schedules)\n    {result.schedule.command()}{options}")
    failed = counts.pop("failed")
    passes = ", ".join(f"{count} {name}" for name, count in counts.items())
    print(f"exceptions of the manual: {', '.join(f'{name} in {count}' for name, count in excuses.items()) or 'none'}")
    print(f"{counts.total()} schedules ({passes}), {failed} failed, {time.monotonic() - began:.0f} s")
    return int(bool(failed))


if __name__ == "__main__":
    main()
