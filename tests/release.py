"""Runs the checks that the default suite leaves out. `.ci/release` installs what they need, and calls this module."""

from __future__ import annotations

import random
import shlex
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import click

from tests.support.outside import RELEASED, RELEASES

PROCESSES = 2
CHUNK_S = 1200
"""The time after which a range of seeds counts as hanging."""
LINES_SHOWN = 30
RELEASE_TESTS = "tests/live/test_releases.py"
START_TESTS = "tests/live/test_ready.py"
SPARK_TESTS = "tests/spark"
MACHINE_TESTS = "tests/live/test_machines.py"
"""These run at a high priority, and would starve a test beside them."""


class Simulator(NamedTuple):
    command: str
    """The arguments of `python -m`, without `--first` and `--seeds`."""
    seeds: int
    chunk: int
    """The number of seeds per process: about a minute's work, so that both cores stay busy until the end."""


SIMULATORS = (
    Simulator("tests.autoscale", 2, 1),  # a seed runs every scenario, which takes minutes
    Simulator("tests.sim", 2000, 250),
    Simulator("tests.sim --scenario '*'", 500, 125),
    Simulator("tests.sim --scenario 'processes*'", 300, 100),
    Simulator("tests.sim.combined", 2000, 500),
    Simulator("tests.sim.divided", 300, 100),
    Simulator("tests.sim.edge", 300, 75),
    Simulator("tests.sim.links", 300, 20),
    Simulator("tests.sim.machines", 300, 100),
    Simulator("tests.sim.replay", 300, 150),
    Simulator("tests.sim.sources", 300, 300),
    Simulator("tests.properties.test_durable_world", 300, 150),
    Simulator("tests.properties.test_durable_world --shared", 300, 150),
    Simulator("tests.properties.leaks", 40, 20),
    Simulator("tests.differential", 300, 300),
    Simulator("tests.properties.test_ways_in", 20, 10),
)


def run_chunk(command: str) -> bool:
    """Run `python -m COMMAND`, print the command with its result, and return whether it passed."""
    began = time.monotonic()
    try:
        done = subprocess.run(
            [sys.executable, "-m", *shlex.split(command)],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=CHUNK_S,
        )
        has_passed, lines = done.returncode == 0, done.stdout.splitlines()
    except subprocess.TimeoutExpired:
        has_passed, lines = False, [f"not ended within {CHUNK_S} s"]
    shown = "".join(f"    {line}\n" for line in lines[-1 if has_passed else -LINES_SHOWN :])
    result = f"{'passed' if has_passed else 'FAILED'} in {time.monotonic() - began:.0f} s"
    click.echo(f"{result}: python -m {command}\n{shown}", nl=False)
    return has_passed


def run_seeds(first: int) -> bool:
    click.echo(f"The seeds start at {first}. To repeat them: .ci/release seeds --first {first}")
    commands = [
        f"{one.command} --first {first + done} --seeds {min(one.chunk, one.seeds - done)}"
        for one in SIMULATORS
        for done in range(0, one.seeds, one.chunk)
    ]
    with ThreadPoolExecutor(PROCESSES) as pool:
        return all(list(pool.map(run_chunk, commands)))


def run_pytest(*arguments: str) -> bool:
    command = [sys.executable, "-m", "pytest", "--durations=20", "--durations-min=10", *arguments]
    return subprocess.run(command).returncode == 0


def run_releases() -> bool:
    if not RELEASES:  # pytest would skip the tests, and pass
        click.echo(f"Put the data and scripts of earlier releases into {RELEASED}.")
        return False
    return run_pytest("--slow", RELEASE_TESTS)


PARTS = {
    "seeds": run_seeds,
    "slow": lambda _: run_pytest(
        "-m", "slow", *(f"--ignore={one}" for one in (RELEASE_TESTS, START_TESTS, SPARK_TESTS, MACHINE_TESTS))
    ),
    "machines": lambda _: run_pytest("-m", "slow", MACHINE_TESTS),
    "spark": lambda _: run_pytest("-m", "slow", SPARK_TESTS),
    "starts": lambda _: run_pytest("-m", "slow", START_TESTS),
    "releases": lambda _: run_releases(),
}


@click.command()
@click.argument("parts", nargs=-1, type=click.Choice(list(PARTS)))
@click.option("--first", type=int, default=lambda: random.randrange(10**6, 10**9), help="The first seed; else random.")
def main(parts: tuple[str, ...], first: int) -> None:
    """Run the named parts, or all. docs/internals/testing.md describes them."""
    results = []
    for part in parts or PARTS:
        began = time.monotonic()
        results.append((part, PARTS[part](first), (time.monotonic() - began) / 60))
    for part, has_passed, minutes in results:
        click.echo(f"{part}: {'passed' if has_passed else 'FAILED'} in {minutes:.1f} minutes")
    sys.exit(not all(has_passed for _, has_passed, _ in results))


if __name__ == "__main__":
    main(prog_name=".ci/release")
