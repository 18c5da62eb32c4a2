"""Runs a selection of the explorer's schedules (`explorer/`), and checks that each pass finds its mutants.

The explorer forks, so it runs as a command. `.ci/release` runs all schedules.
"""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.sim.explorer.mutants import MUTANTS
from tests.sim.explorer.operations import OPERATIONS

ROOT = Path(__file__).parents[2]
SCALE_IN = "--operation connection-point-in"
FOUND_BY = {
    "window-stays-full": (f"{SCALE_IN} --clients slow-sdk --one-in 1000", "crash", "hole"),
    "retained-come-again": (f"{SCALE_IN} --clients retained-sdk --one-in 1000", "crash", "duplicate"),
    "frozen-session-forgotten": (f"{SCALE_IN} --clients idle-persistent", "crash", "lost|liveness|hole"),
    "receiver-sends-early": ("--operation balance --clients idle-clean --one-in 10", "crash", "duplicate"),
    "cut-leaves-unstored": ("--operation balance --clients offline-durable", "held", "two homes"),
    "copy-survives-recovery": (f"{SCALE_IN} --clients idle-durable", "held", "lost|hole"),
    "successor-survives-recovery": (f"{SCALE_IN} --clients idle-sdk", "held", "lost|hole"),
    "retained-copy-follows": (f"{SCALE_IN} --clients joining-clean", "held", "duplicate"),
    "taker-deduplicates": (f"{SCALE_IN} --clients idle-clean", "held", "duplicate"),
}
"""For each mutant: the operation and the client that it harms, a pass that finds it, and the most frequent failure."""


def explore(arguments):
    command = [sys.executable, "-m", "tests.sim.explorer", "--jobs", "1", *shlex.split(arguments)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert not done.stderr
    return done


def passes(arguments):
    """Return the number of schedules, which must all pass."""
    done = explore(arguments)
    assert done.returncode == 0, done.stdout
    return int(re.search(r"^(\d+) schedules", done.stdout, re.MULTILINE)[1])


def test_all_states_survive_a_scale_in():
    assert passes("--operation connection-point-in --pass crash --one-in 100000") == 1


@pytest.mark.full
def test_all_states_survive_each_operation_and_a_sample_of_crashes():
    assert passes("--pass crash --one-in 400") > len(OPERATIONS)


@pytest.mark.full
@pytest.mark.parametrize("operation", ["connection-point-in", "balance"])
@pytest.mark.parametrize("fault", ["--step before --late", "--step stuck --late", "--step stuck"])
def test_all_states_survive_a_move_while_the_donor_misses_publications(operation, fault):
    done = explore(f"--replay --operation {operation} --hold ep0>cp2 --crash ep0 {fault}")
    assert done.stdout.endswith("\npassed\n"), done.stdout[-2000:]


@pytest.mark.full
@pytest.mark.parametrize("fault", ["ap0>ma0 --crash ap0", "ep0>cp0 --crash cp0", "cp0 --crash cp0"])
def test_a_retained_message_is_not_repeated_by_its_retransmission_after_a_move(fault):
    clients = "joining-sdk,joining-clean,retained-sdk,retained-clean"
    done = explore(f"--replay --operation connection-point-in --clients {clients} --hold {fault} --step before --late")
    assert done.stdout.endswith("\npassed\n"), done.stdout[-2000:]


@pytest.mark.full
def test_a_retained_message_is_not_repeated_by_its_retransmission_after_a_crash():
    done = explore("--replay --operation matcher-in --first 270103 --hold ep0>cp2 --crash cp2 --step stuck --late")
    assert done.stdout.endswith("\npassed\n"), done.stdout[-2000:]


@pytest.mark.full
def test_all_states_survive_a_sample_of_held_lanes():
    assert passes("--operation connection-point-in --operation worker-in --pass held --one-in 25") > 5


@pytest.mark.slow(after=1)
@pytest.mark.full
@pytest.mark.parametrize("name", MUTANTS)
def test_the_mutant_is_found_and_the_printed_command_repeats_the_failure(name):
    selection, found_by, kinds = FOUND_BY[name]
    done = explore(f"{selection} --pass {found_by} --mutant {name} --shorten 1")
    assert done.returncode == 1
    failure, command = re.search(
        r"(.*) \(in \d+ schedules?\)\n +python -m tests.sim.explorer (.*)", done.stdout
    ).groups()
    assert re.match(kinds, failure)
    assert failure in explore(command).stdout.splitlines()


@pytest.mark.slow(after=1)
@pytest.mark.full
@pytest.mark.parametrize(("name", "other"), [("frozen-session-forgotten", "held"), ("copy-survives-recovery", "crash")])
def test_neither_pass_can_replace_the_other(name, other):
    assert passes(f"{FOUND_BY[name][0]} --pass {other} --mutant {name}") > 50
