"""The checker is checked: each way of breaking the protocol is caught within its stated number of seeds.

Those that need more than SEEDS of them, and are not KNOWN, are left out here: KITTIWAKE_MUTANT_SEEDS=300 takes them in,
in half an hour.
"""

from __future__ import annotations

import csv
import os
from pathlib import Path

import pytest

from tests.sim.detection import first_catch, is_catch
from tests.sim.mutants import MUTANTS, applied
from tests.sim.run import play
from tests.sim.shrink import smallest

SEEDS = int(os.environ.get("KITTIWAKE_MUTANT_SEEDS", "40"))

KNOWN = {
    "acknowledged-before-replaced": 89,
    "backlog-folded-again": 4,
    "backlog-not-kept": 1,
    "both-homes-fold": 1,
    "claims-not-taken-up": 3,
    "clock-runs-in-a-recovery": 2,
    "closed-comes-again": 33,
    "condition-changes-instance": 1,
    "condition-lost-too-soon": 2,
    "context-left-at-the-former-home": 10,
    "context-not-restored": 5,
    "context-switched-at-the-matchers": 3,
    "copy-ends-at-the-first-mark": 7,
    "decided-anew": 12,
    "decided-by-the-first": 18,
    "delivered-before-the-rows": 1,
    "drop-not-counted": 5,
    "durable-queue-not-guarded": 2,
    "folded-before-doubles-are-out": 1,
    "forms-from-disk-trusted": 2,
    "keys-not-on-disk": 23,
    "let-go-by-the-first": 166,
    "move-forgets-the-numbers": 1,
    "move-forgets-the-rows": 1,
    "no-channel-recording": 25,
    "no-digest": 18,
    "outbox-keeps-closed": 6,
    "reading-before-what-is-due": 1,
    "requests-not-waited": 17,
    "restart-untold": 2,
    "result-settled-early": 1,
    "rules-move-without-marks": 7,
    "second-death-forgets-the-first": 10,
    "stored-early": 35,
    "switch-with-the-first-connection-point": 36,
    "taken-without-asking": 12,
    "timers-not-made-from-rows": 2,
    "valid-in-context-given-again": 5,
    "valid-not-restored": 8,
    "valid-not-written": 3,
    "void-accepted": 47,
    "watermarks-not-kept": 28,
    "withdrawn-stays-on-disk": 3,
    "zombie-at-the-exit-point": 7,
    "zombie-at-the-matcher": 21,
}
"""Seeds that catch a mutant, as last measured: tried before those from 0, most of which pass and take all the time.

Of a mutant that makes some seeds last without end, it is one where that is seen soon. One that does not catch it any
more costs time and proves nothing less: the others are tried then.
"""


def tried() -> list[str]:
    """Return the mutants that some known seed catches, or few seeds are enough for."""
    return sorted(name for name, mutant in MUTANTS.items() if name in KNOWN or 0 < mutant.seeds <= SEEDS)


@pytest.mark.parametrize("name", tried())
def test_the_mutant_is_caught(name: str) -> None:
    mutant = MUTANTS[name]
    if name in KNOWN:
        assert KNOWN[name] < mutant.seeds
        with applied(name):
            if is_catch(play(KNOWN[name], mutant.scenario).failure):
                return
    assert first_catch(name, mutant.seeds) is not None, f"{mutant.what}: {mutant.seeds} seeds passed"


def test_the_measured_shares_are_of_these_mutants() -> None:
    with Path(__file__).with_name("mutants.csv").open(newline="") as file:
        rows = list(csv.DictReader(file))
    assert [row["mutant"] for row in rows] == sorted(MUTANTS)
    tests = Path(__file__).parents[1]
    missing = [path for row in rows for path in row["held_by"].split() if not (tests / path).is_file()]
    assert not missing


def test_a_mutant_is_gone_afterwards() -> None:
    with applied("drops-untold"):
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
