"""The commands of `.ci/release` and `.ci/soak`. docs/internals/releasing.md describes them."""

import contextlib
import random
import signal
import sys
import time
from collections.abc import Iterator

import click

from bench.common.machine_lock import lock_machine
from tests.checks import plan
from tests.checks.record import Record, Result, open_record
from tests.checks.runner import run_chunks
from tests.checks.source import Source
from tests.checks.work_tree import WorkTree, work_trees
from tests.support.scheduling import PROCESSES

FRESH_SEEDS = range(10**6, 10**9)


@click.group()
def main() -> None:
    """Run the checks that `.ci/run` leaves out."""


@contextlib.contextmanager
def prepared() -> Iterator[tuple[Source, Record, list[WorkTree]]]:
    source = Source()  # before the wait for the lock, so that the caller can go on editing at once
    lock_machine()
    with open_record() as record:
        yield source, record, work_trees(record.folder / "trees", source, PROCESSES)


@main.command()
@click.argument("parts", nargs=-1, type=click.Choice(plan.PARTS))
@click.option("--first", type=int, help="The first seed. By default, it is derived from the version.")
@click.option("--retry", is_flag=True, help="Also run the chunks that have failed on this source.")
def release(parts: tuple[str, ...], first: int | None, retry: bool) -> None:
    """Run the chunks of the named parts, or of all, that have no result for the files that they use."""
    with prepared() as (source, record, trees):
        began_s = time.monotonic()
        first = random.Random(source.version).choice(FRESH_SEEDS) if first is None else first
        failed = list(plan.still_existing(record.unresolved(source), trees[0]))
        tests = plan.marked_chunks("slow", trees[0]) if not parts or plan.TEST_PARTS.keys() & parts else []
        planned = dict.fromkeys([*failed, *plan.seed_chunks(first), *plan.previous_chunks(), *tests])
        chunks = [one for one in planned if one.part in (parts or plan.PARTS)]
        # The simulations come last, so that they are left to fill the idle time beside Spark and Ray.
        chunks.sort(key=lambda one: (one not in failed, one.load, record.seconds_of(one)))
        earlier = {one: record.results_of(one, source) for one in chunks}
        due = [one for one in chunks if not earlier[one] or (retry and not earlier[one][-1].has_passed)]
        click.echo(f"Commit {source.commit[:8]}, seeds from {first}: {len(due)} of {len(chunks)} chunks to run.")
        # In one list, a failed chunk that needs the whole machine would be overtaken by all the lighter ones.
        run_chunks([one for one in due if one in failed], record, trees)
        run_chunks([one for one in due if one not in failed], record, trees)
        finish([record.results_of(one, source) for one in chunks], began_s)


@main.command()
@click.argument("minutes", type=click.FloatRange(0, min_open=True))
@click.option("--first", type=int, default=lambda: random.choice(FRESH_SEEDS), help="The first seed; else random.")
def soak(minutes: float, first: int) -> None:
    """Run fresh seeds and the soak tests for this many minutes."""
    with prepared() as (source, record, trees):
        began_s = time.monotonic()
        until_s = began_s + 60 * minutes
        rounds, results = plan.soak_rounds(first, trees[0]), []
        click.echo(f"Commit {source.commit[:8]}, seeds from {first}.")
        while time.monotonic() < until_s:
            results += run_chunks(next(rounds), record, trees, until_s)
    if not results:
        raise click.ClickException("no chunk has ended in this time; allow more minutes")
    finish([[one] for one in results], began_s)


def finish(histories: list[list[Result]], began_s: float) -> None:
    """Print every failure among the results of each chunk, and exit with 1 unless all last results are passes."""
    for results in histories:
        for one in results:
            if not one.has_passed:
                outcome = "FAILED, and passed a retry" if results[-1].has_passed else "FAILED"
                click.echo(f"{outcome}: python -m {one.command}\n    see {one.log}")
    failed = sum(not results[-1].has_passed for results in histories)
    minutes = (time.monotonic() - began_s) / 60
    click.echo(f"chunks: {len(histories) - failed} passed, {failed} failed; this run took {minutes:.1f} minutes")
    sys.exit(1 if failed else 0)


if __name__ == "__main__":
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    main()
