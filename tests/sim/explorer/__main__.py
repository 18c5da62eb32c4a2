"""The explorer's command: `uv run python -m tests.sim.explorer`. Each failure prints the command that repeats it."""

import multiprocessing
import os
import sys
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from contextlib import nullcontext
from dataclasses import replace

import click

from cluster.index import warm
from tests.sim.explorer.mutants import MUTANTS
from tests.sim.explorer.operations import OPERATIONS
from tests.sim.explorer.passes import DENSE, Replay, Search, pass_of, usual_sample
from tests.sim.explorer.schedule import SETUPS, Fault, Schedule
from tests.sim.explorer.search import explore, kind_of, shortest
from tests.sim.explorer.states import CLIENTS, STATES


@click.command(help="Run every operation against every state of a client, with held lanes, crashes and restarts.")
@click.option("--operation", "operations", multiple=True, type=click.Choice(list(OPERATIONS)), help="Default: all.")
@click.option("--pass", "passes", multiple=True, type=click.Choice(list(DENSE)), help="Default: all.")
@click.option("--setup", "setups", multiple=True, type=click.Choice(list(SETUPS)), help="Default: all.")
@click.option("--dense", is_flag=True, help="Run each single fault in one of the setups, and more pairs.")
@click.option("--one-in", type=click.IntRange(1), help="Run this sample of each pass. 1 runs every single fault.")
@click.option("--first", default=0, help="The seed, which chooses the sample and orders the deliveries.")
@click.option("--seeds", default=1, help="How many seeds to run.")
@click.option("--jobs", default=2, show_default=True, help="How many processes run at once.")
@click.option("--shorten", default=5, show_default=True, help="For how many failures to search a shorter schedule.")
@click.option("--mutant", type=click.Choice(sorted(MUTANTS)), help="Break the product in this way first.")
@click.option("--clients", default=",".join(CLIENTS), help="Clients or states of `states.py`, separated by commas.")
@click.option("--replay", is_flag=True, help="Print the trace of one schedule, with the faults of the next options.")
@click.option("--hold", default="", help="A lane such as ep0>cp2, or a disk such as cp2.")
@click.option("--fault", "--crash", "actions", multiple=True, help="A process such as ep0, or see `schedule.Fault`.")
@click.option("--step", "steps", multiple=True, help="For each fault: before, stuck, or a step such as cp:CancelMove.")
@click.option("--late", is_flag=True, help="After the first fault, the publishers retransmit only after the operation.")
def main(operations, passes, setups, dense, one_in, first, seeds, jobs, shorten, mutant, clients, replay, **faults):
    warm()  # compiles the index once for all forks
    names = (one for word in filter(None, clients.split(",")) for one in STATES.get(word, [word]))
    clients = tuple(dict.fromkeys(names))
    if unknown := set(clients) - CLIENTS.keys():
        raise click.UsageError(f"unknown clients: {sorted(unknown)}; they are {', '.join(CLIENTS)}")

    def sample(operation):
        sizes = DENSE if dense else usual_sample(operation)
        return {name: one_in or sizes[name] for name in passes or DENSE}

    with nullcontext() if mutant is None else MUTANTS[mutant]():
        if replay and (len(operations) != 1 or len(setups) > 1):
            raise click.UsageError("--replay needs one --operation, and at most one --setup")
        if replay:
            sys.exit(show(with_faults(Schedule(operations[0], clients, first, *setups), **faults)))
        searches = [
            Search(Schedule(operation, clients, seed, setup), sample(operation))
            for operation in operations or OPERATIONS
            for setup in setups or SETUPS
            for seed in range(first, first + seeds)
        ]
        sys.exit(run(searches, jobs, shorten, f" --mutant {mutant}" if mutant else ""))


def with_faults(schedule, hold, actions, steps, late):
    if len(actions) != len(steps):
        raise click.UsageError("each --fault needs one --step")
    faults = (Fault(*pair, late and not at) for at, pair in enumerate(zip(actions, steps, strict=True)))
    return replace(schedule, hold=hold, faults=tuple(faults))


def show(schedule):
    results = explore(Replay(schedule), is_traced=True)
    findings = [text for one in results for text in one.findings.values()]
    print("\n".join(findings) or ("passed" if results else "this schedule does not occur"))
    return int(bool(findings) or not results)


def run(searches, jobs, shorten, options):
    began, counts, excuses, failures = time.monotonic(), Counter(), Counter(), {}
    with ProcessPoolExecutor(jobs, multiprocessing.get_context("fork")) as pool:
        for search, results in zip(searches, pool.map(explore, searches), strict=True):
            failing = [one.schedule for one in results if one.findings]
            example = f", such as {failing[0].command()}{options}" if failing else ""
            name = f"{search.schedule.operation}, {search.schedule.setup}"
            print(f"{name}: {len(failing)} of {len(results)} failed{example}", flush=True)
            counts.update([*(pass_of(one.schedule) for one in results), *["failed"] * len(failing)])
            excuses.update(excuse for one in results for excuse in one.excuses)
            for result in results:
                for client, text in result.findings.items():
                    failures.setdefault((client, kind_of(text)), []).append(result)
        ranked = sorted(failures.items(), key=lambda item: -len(item[1]))
        firsts, clients = [found[0] for _, found in ranked], [client for (client, _), _ in ranked]
        firsts[:shorten] = pool.map(shortest, firsts[:shorten], clients)
    for ((client, _), found), result in zip(ranked, firsts, strict=True):
        print(f"{result.findings[client]} (in {len(found)} schedules)\n    {result.schedule.command()}{options}")
    failed = counts.pop("failed", 0)
    passes = ", ".join(f"{count} {name}" for name, count in counts.items())
    print(f"exceptions of the manual: {', '.join(f'{name} in {count}' for name, count in excuses.items()) or 'none'}")
    times = f"{time.monotonic() - began:.0f} s, {sum(os.times()[:4]):.0f} s of processor time"
    print(f"{counts.total()} schedules ({passes}), {failed} failed, {times}")
    return int(bool(failed))


if __name__ == "__main__":
    main()
