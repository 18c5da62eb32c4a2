"""Divides the long checks into chunks: commands of a few minutes, which pass or fail on their own."""

import functools
import itertools
import random
import subprocess
from collections.abc import Iterator
from typing import NamedTuple

import click

from tests.autoscale.scenarios import SCENARIOS
from tests.checks.previous.release import CASES
from tests.checks.work_tree import WorkTree
from tests.sim.explorer.operations import OPERATIONS
from tests.support.scheduling import Load, load_of


class Chunk(NamedTuple):
    command: str
    """The arguments of `python -m`."""

    @property
    def is_pytest(self) -> bool:
        return self.command.startswith("pytest ")

    @property
    def is_previous(self) -> bool:
        return self.command.startswith(f"{PREVIOUS} ")

    @property
    def path(self) -> str:
        """The test file, the prefix of the baseline's files, or the simulator's module without a suffix."""
        words = self.command.split()
        return words[-1] if self.is_pytest or self.is_previous else words[0].replace(".", "/")

    @property
    def kind(self) -> str:
        """The command without its seeds."""
        return self.command.partition(" --first ")[0]

    @property
    def load(self) -> Load:
        return load_of(self.path)

    @property
    def part(self) -> str:
        if self.is_previous:
            return "previous"
        if not self.is_pytest:
            return "seeds"
        return next(part for part, prefix in TEST_PARTS.items() if self.path.startswith(prefix))


TEST_PARTS = {
    "machines": "tests/live/test_machines",
    "starts": "tests/live/test_ready.py",
    "releases": "tests/live/test_releases",
    "python": "tests/deployment/test_newest_python.py",
    "deployment": "tests/deployment/",
    "spark": "tests/spark/",
    "slow": "",
}
"""The parts with slow tests, each with the prefix of its files. The first match counts."""
PARTS = ("seeds", "previous", *TEST_PARTS)

PREVIOUS = "tests.checks.previous"
EXPLORER = "tests.sim.explorer"
SIMULATORS = {
    "tests.sim": 200,
    "tests.sim --scenario '*'": 125,
    "tests.sim --scenario 'processes*'": 50,
    "tests.sim.combined": 300,
    "tests.sim.combined --features +conditions": 50,
    "tests.sim.combined --features +sources": 80,
    "tests.sim.combined --features +sdk-session,+move,+crash": 150,
    "tests.sim.edge": 40,
    "tests.sim.edge --reports": 15,
    "tests.sim.links": 15,
    "tests.sim.machines": 60,
    "tests.sim.machines.cuts": 466,
    "tests.sim.replay": 100,
    "tests.properties.leaks": 3,
    "tests.differential": 200,
    "tests.properties.test_ways_in": 5,
    "tests.properties.test_alarms": 2,
    **{f"{EXPLORER} --jobs 1 --dense --operation {name}": 1 for name in OPERATIONS},
}
"""Each simulator's command, with the number of seeds in a chunk."""
AUTOSCALER_SCENARIOS = 3
"""The number of scenarios in a chunk. All of them would take minutes for one seed."""


def seed_chunks(first: int) -> list[Chunk]:
    """Return one range of seeds for every simulator."""
    scenarios = random.Random(first).sample(sorted(SCENARIOS), AUTOSCALER_SCENARIOS)
    simulators = SIMULATORS | {" --scenario ".join(["tests.autoscale", *scenarios]): 1}
    return [Chunk(f"{command} --first {first} --seeds {seeds}") for command, seeds in simulators.items()]


def previous_chunks() -> list[Chunk]:
    """Return the chunks with the baseline's tests."""
    return [Chunk(f"{PREVIOUS} {prefix}") for prefix in CASES]


@functools.cache
def marked_chunks(tier: str, tree: WorkTree) -> list[Chunk]:
    """Return a chunk for every file that has tests of this tier."""
    command = [tree.python, "-m", "pytest", "--collect-only", "-n0", "-m", tier]
    done = subprocess.run(command, cwd=tree.folder, env=tree.environment, capture_output=True, text=True)
    if done.returncode:
        raise click.ClickException(f"pytest cannot collect the tests:\n{done.stdout[-2000:]}{done.stderr}")
    files = dict.fromkeys(line.partition("::")[0] for line in done.stdout.splitlines() if "::" in line)
    return [Chunk(f"pytest --strict-skips -m {tier} {file}") for file in files]


def still_existing(chunks: list[Chunk], tree: WorkTree) -> Iterator[Chunk]:
    """Leave out the recorded chunks whose simulator or tests have since been removed."""
    for chunk in chunks:
        if chunk.is_pytest:
            exists = chunk in marked_chunks(chunk.command.split()[-2], tree)
        elif chunk.is_previous:
            exists = chunk in previous_chunks()
        else:
            exists = (tree.folder / chunk.path).is_dir() or (tree.folder / f"{chunk.path}.py").exists()
        if exists:
            yield chunk


def soak_rounds(first: int, tree: WorkTree) -> Iterator[list[Chunk]]:
    """Yield rounds without end: new seeds for every simulator, and then one file of soak tests."""
    rng = random.Random(first)  # short soaks must not all run the same few chunks
    tests = list(marked_chunks("soak", tree))
    rng.shuffle(tests)
    for seed, test in zip(itertools.count(first, max(SIMULATORS.values())), itertools.cycle(tests)):
        chunks = seed_chunks(seed)
        rng.shuffle(chunks)
        skipped = [one for one in chunks if one.command.startswith(EXPLORER)][1:]  # they would fill most of a round
        yield [*(one for one in chunks if one not in skipped), test]
