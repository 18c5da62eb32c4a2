"""Tests the checker: each mutant breaks one rule of the protocol, and must be caught within its number of seeds."""

import csv
import re
from importlib import import_module
from pathlib import Path
from unittest.mock import patch

import pytest

from tests.sim.detection import first_catch, is_catch
from tests.sim.edge.mutants import together
from tests.sim.mutants import MUTANTS, applied
from tests.sim.run import play
from tests.sim.shrink import smallest
from tests.support.selection import soak
from tests.unit.coordinator import test_recovery
from tests.unit.exit_point import test_output

SEEDS = 40

KNOWN = {
    "acknowledge-out-of-order": 1,
    "acknowledged-before-replaced": 3,
    "acknowledgements-lost": 3,
    "again-without-the-flag": 0,
    "backlog-folded-again": 4,
    "backlog-not-kept": 5,
    "block-is-dropped": 1,
    "both-homes-fold": 1,
    "change-overtakes-batch": 0,
    "change-overtakes-gathered": 4,
    "claims-not-taken-up": 3,
    "clock-runs-in-a-recovery": 7,
    "condition-changes-instance": 1,
    "condition-lost-too-soon": 3,
    "confirmed-before-applied": 0,
    "confirmed-by-one-copy": 78,
    "confirmed-by-one-owner": 27,
    "context-left-at-the-former-home": 1,
    "context-not-restored": 8,
    "copies-overtake": 13,
    "copy-ends-at-the-first-mark": 0,
    "count-instead-of-set": 12,
    "dead-clients-not-swept": 18,
    "decided-anew": 8,
    "decided-by-the-first": 2,
    "delivered-before-the-rows": 1,
    "disconnect-is-dropped": 19,
    "done-at-once": 2,
    "drop-not-counted": 23,
    "drops-under-one-name": 3,
    "drops-untold": 8,
    "durable-queue-not-guarded": 1,
    "every-value-the-same": 23,
    "exit-point-leaves-early": 5,
    "folded-before-doubles-are-out": 0,
    "forms-from-disk-trusted": 17,
    "given-is-kept": 2,
    "guard-ends-too-early": 12,
    "handed-over-too-early": 3,
    "holes-in-exit-sequences": 2,
    "keys-not-on-disk": 62,
    "late-hits-trusted": 2,
    "let-go-at-once": 11,
    "let-go-by-the-first": 17,
    "marks-of-own-slot": 23,
    "move-forgets-the-numbers": 1,
    "move-forgets-the-rows": 4,
    "no-channel-recording": 25,
    "no-digest": 0,
    "no-dual-write": 2,
    "no-guard": 1,
    "nothing-is-swept": 1,
    "nothing-valid-for-a-new-context": 1,
    "numbers-of-the-last-connection": 7,
    "old-context-unfiled-early": 3,
    "oldest-per-key": 27,
    "one-subscription-a-client": 4,
    "outbox-keeps-closed": 0,
    "outdated-not-counted": 23,
    "owed-stays-behind": 2,
    "pending-not-handed-over": 3,
    "permission-kept": 8,
    "publications-lost": 0,
    "publisher-not-kept-to-a-copy": 20,
    "reading-before-what-is-due": 7,
    "rejections-untold": 1,
    "removal-lost": 0,
    "replaced-here-alone": 1,
    "replaced-not-remembered": 287,
    "requests-not-waited": 15,
    "restart-untold": 3,
    "result-settled-early": 1,
    "retired-by-the-first": 0,
    "rules-move-without-marks": 6,
    "second-death-forgets-the-first": 6,
    "silent-without-hits": 2,
    "source-forgets-what-it-copied": 2,
    "stored-early": 3,
    "swap-on-the-first-marker": 25,
    "switch-overtakes-batch": 10,
    "switch-with-the-first-connection-point": 5,
    "taken-by-both": 10,
    "taken-without-asking": 15,
    "timers-not-made-from-rows": 2,
    "valid-in-context-given-again": 7,
    "valid-not-restored": 23,
    "valid-not-written": 3,
    "version-ignored": 25,
    "versions-not-asked": 12,
    "void-accepted": 61,
    "watermarks-not-kept": 5,
    "withdrawn-stays-on-disk": 32,
    "written-again": 0,
    "zombie-at-the-exit-point": 3,
    "zombie-at-the-matcher": 0,
}
"""A seed that caught each mutant when last measured. It is tried first, to save time; if it passes, all seeds are."""

COSTLY = {
    *("acknowledged-too-early", "backlog-not-kept", "confirmed-by-one-owner"),
    *("copy-ends-at-the-first-mark", "count-instead-of-set"),
    *("ended-stays-on-disk", "guard-ends-too-early", "let-go-at-once", "let-go-by-the-first", "marks-of-own-slot"),
    *("no-channel-recording", "nothing-handed-over", "renew-missing", "result-settled-early", "sent-again-in-reverse"),
    *("stored-matches-alone", "second-death-forgets-the-first", "acknowledgements-lost", "holes-in-exit-sequences"),
    *("pending-not-handed-over", "owner-changes", "copies-overtake", "replaced-not-remembered"),
}
"""Mutants that take seconds to catch, even with few seeds."""


def cases():
    """Return each mutant that the simulator catches. Those that take long to catch belong to the soak."""
    return [
        name if name not in COSTLY and (name in KNOWN or mutant.seeds <= SEEDS) else soak(name)
        for name, mutant in sorted(MUTANTS.items())
        if name in KNOWN or mutant.seeds
    ]


@pytest.mark.slow(after=20)
@pytest.mark.full(after=2)
@pytest.mark.parametrize("name", cases())
def test_the_mutant_is_caught(name: str) -> None:
    mutant = MUTANTS[name]
    if name in KNOWN:
        assert KNOWN[name] < mutant.seeds
        with applied(name):
            if is_catch(play(KNOWN[name], mutant.scenario).failure):
                return
    assert first_catch(name, mutant.seeds) is not None, f"{mutant.what}: {mutant.seeds} seeds passed"


@pytest.mark.parametrize(
    ("name", "test"),
    [
        ("written-late", test_output.test_what_matched_is_written_before_it_is_handed_over),
        ("looked-up-early", test_output.test_the_output_is_not_read_until_every_exit_point_has_stopped_writing),
        ("looked-up-early", test_recovery.test_exit_points_that_write_are_asked_to_rebuild_in_the_second_phase),
    ],
)
def test_a_unit_test_catches_the_mutant_that_no_seed_catches(name, test) -> None:
    test()
    with applied(name), pytest.raises(AssertionError):
        test()


def test_the_measured_shares_are_of_these_mutants() -> None:
    with Path(__file__).with_name("mutants.csv").open(newline="") as file:
        rows = list(csv.DictReader(file))
    assert [row["mutant"] for row in rows] == sorted(MUTANTS)
    tests = Path(__file__).parents[1]
    missing = [path for row in rows for path in row["held_by"].split() if not (tests / path).is_file()]
    assert not missing
    unguarded = [row["mutant"] for row in rows if not (row["held_by"] or MUTANTS[row["mutant"]].seeds)]
    assert not unguarded, "neither a seed nor a test catches these mutants"


TABLES = {
    "sim.mutants": lambda name, _: applied(name),
    "sim.combined.mutants": lambda _, mutant: mutant(),
    "sim.edge.mutants": lambda _, entry: entry[0](),
    "sim.edge.placed": lambda _, entry: entry[0](),
    "sim.explorer.mutants": lambda _, mutant: mutant(),
    "sim.links.mutants": lambda _, mutant: mutant(),
    "sim.machines.mutants": lambda _, mutant: mutant(),
    "sim.replay": lambda _, change: patch.object(*change),
    "properties.test_leaks": lambda _, changes: together(*(patch.object(*one) for one in changes)),
}
"""For each module that defines `MUTANTS`, a function from an item of that table to a context that applies it."""


def test_every_table_of_mutants_is_listed() -> None:
    tests, table = Path(__file__).parents[1], re.compile(rb"\nMUTANTS\b")
    paths = [path.relative_to(tests) for path in tests.rglob("*.py") if table.search(path.read_bytes())]
    assert {".".join(path.with_suffix("").parts) for path in paths} == TABLES.keys()


@pytest.mark.parametrize("module", TABLES)
def test_every_mutant_can_be_applied(module: str) -> None:
    """Mutants patch by name, so this detects a renamed target of a slow mutant."""
    outdated = {}
    for name, entry in import_module(f"tests.{module}").MUTANTS.items():
        try:
            with TABLES[module](name, entry):
                pass
        except (AttributeError, ImportError) as error:
            outdated[name] = error
    assert not outdated


def test_the_mutants_are_gone_afterwards() -> None:
    for name in MUTANTS:
        with applied(name):
            pass
    assert play(0).failure is None


def test_what_a_failure_does_not_need_is_left_out() -> None:
    needed = {3, 17}
    tried = []

    def still_fails(without: frozenset[int]) -> bool:
        tried.append(without)
        return not needed & without

    without = smallest(40, still_fails, 200)
    assert without == frozenset(range(40)) - needed
    assert len(tried) <= 200
