"""Runs a selection of the explorer's schedules (`explorer/`), and checks that each pass finds its mutants.

The explorer forks, so it runs as a command. `.ci/release` runs its dense sample.
"""

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.sim.explorer.mutants import MUTANTS
from tests.sim.explorer.operations import OPERATIONS
from tests.sim.explorer.promises import PROMISES

ROOT = Path(__file__).parents[2]
SCALE_IN = "--operation connection-point-in --setup stored"
BALANCE = "--operation balance --setup stored"
FOUND_BY = {
    "frozen-session-forgotten": (f"{SCALE_IN} --clients idle-persistent", "crash", "lost|liveness|hole"),
    "receiver-sends-early": (f"{BALANCE} --clients idle-clean", "crash", "duplicate"),
    "cut-leaves-unstored": (f"{BALANCE} --clients offline-durable", "held", "two homes"),
    "copy-survives-recovery": (f"{SCALE_IN} --clients idle-durable", "held", "lost|hole"),
    "successor-survives-recovery": (f"{SCALE_IN} --clients idle-sdk", "held", "lost|hole"),
    "retained-copy-follows": (f"{SCALE_IN} --clients joining-clean", "held", "duplicate"),
    "taker-deduplicates": (f"{SCALE_IN} --clients idle-clean", "held", "duplicate"),
}
"""The mutants that a whole pass must find: the operation and the client, that pass, and the most frequent failure."""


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
    assert passes("--operation connection-point-in --setup defaults --pass crash --one-in 100000") == 1


def test_each_line_and_row_of_the_guarantees_has_a_mutant():
    page = re.sub(r"\[(.*?)\]\(.*?\)", r"\1", (ROOT / "docs/reference/guarantees.md").read_text("utf-8"))
    rows = re.findall(r"^\| (.+?) \|", page.partition("\n## ")[0], re.MULTILINE)[1:]
    delivery = page.partition("\n## Delivery\n")[2].partition("\n## ")[0]
    lines = [re.match(r"\* \*\*(.+?)\.\*\*", line)[1] for line in delivery.splitlines() if line]
    others = "Wills", "The message store", "Rule results"
    assert {title for title, proofs in PROMISES.items() if proofs} == {*rows, *lines, *others}


def test_each_mutant_has_a_test():
    assert {one.mutant for proofs in PROMISES.values() for one in proofs} | FOUND_BY.keys() == MUTANTS.keys()


def test_each_mutant_of_a_guarantee_fails_its_schedule_which_passes_without_it():
    command = [sys.executable, "-m", "tests.sim.explorer.promises"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count(": found\n") == sum(map(len, PROMISES.values()))


@pytest.mark.full
def test_all_states_survive_each_operation_and_a_sample_of_crashes():
    assert passes("--setup stored --pass crash --one-in 400") > len(OPERATIONS)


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
@pytest.mark.parametrize("fault", ["--hold ep0>cp1 --fault cp1", "--hold ep0>cp2 --fault ep0"])
def test_a_new_subscription_gets_a_retained_message_that_had_matched_nothing_before_a_crash(fault):
    done = explore(f"--replay --operation balance --setup stored --clients widening {fault} --step stuck")
    assert done.stdout.endswith("\npassed\n"), done.stdout[-2000:]


@pytest.mark.full
def test_a_retransmission_that_a_moved_session_discards_does_not_hide_a_retained_message():
    schedule = "--first 6 --clients widening-durable,widening-clean --hold cp2>ap0 --fault cp2 --step stuck"
    done = explore(f"--replay --operation connection-point-in --setup defaults {schedule}")
    assert done.stdout.endswith("\npassed\n"), done.stdout[-2000:]


@pytest.mark.full
@pytest.mark.parametrize("first", range(3))
def test_a_moved_will_survives_the_copy_that_its_crashed_donor_restores(first):
    fault = "--fault cp2 --step cp:AboutHandover:taken"
    done = explore(f"--replay --operation balance --setup defaults --first {first} --clients will-clean {fault}")
    assert done.stdout.endswith("\npassed\n"), done.stdout[-2000:]


@pytest.mark.full
@pytest.mark.parametrize(
    "schedule",
    [
        "--operation drain --first 151843805 --step cp:ToClient --clients behind-durable,offline-qos0",
        "--operation follow --first 151843803 --step cp:FromClient --clients qos0-persistent",
    ],
    ids=["login forwarded between machines", "DISCONNECT not yet read"],
)
def test_a_crash_excuses_the_qos_0_messages_in_flight(schedule):
    done = explore(f"--replay --setup defaults --fault cp2 {schedule}")
    assert "is excused: QoS 0 in flight" in done.stdout
    assert done.stdout.endswith("\npassed\n"), done.stdout[-2000:]


@pytest.mark.full
def test_a_stop_loses_no_message_of_a_member_whose_socket_is_on_its_way():
    fault = "--fault stop,late-users --step cp:EndSession"
    done = explore(f"--replay --operation balance --setup users --first 9 --clients member-clean {fault}")
    assert done.stdout.endswith("\npassed\n"), done.stdout[-2000:]


@pytest.mark.full
def test_all_states_survive_a_sample_of_held_lanes():
    assert passes("--operation connection-point-in --operation worker-in --pass held --one-in 75") > 5


@pytest.mark.full
@pytest.mark.parametrize(("name", "one_in"), [("restart", 50), ("event", 50), ("pair", 600)])
def test_all_states_survive_a_sample_of_the_other_passes(name, one_in):
    assert passes(f"--operation balance --pass {name} --one-in {one_in}") > 1


@pytest.mark.slow(after=1)
@pytest.mark.full
@pytest.mark.parametrize("name", FOUND_BY)
def test_the_mutant_is_found_and_the_printed_command_repeats_the_failure(name):
    selection, found_by, kinds = FOUND_BY[name]
    done = explore(f"{selection} --pass {found_by} --one-in 1 --mutant {name} --shorten 1")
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
    assert passes(f"{FOUND_BY[name][0]} --pass {other} --one-in 1 --mutant {name}") > 50
