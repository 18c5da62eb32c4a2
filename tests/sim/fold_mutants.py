"""Ways to tell something else than a rule's definition says, or to forget to; see `mutants.py`.

What a fold does with the readings that it takes is compared with definitions on random streams as well, in
`properties/test_folding.py`; these are about its place in the cluster.
"""

from __future__ import annotations

from typing import Any

from cluster.client.delivery import Delivery
from cluster.connection_point.folds import Folds
from cluster.connection_point.notification_intake import NotificationIntake
from cluster.folding.top import TopRule
from cluster.wire.frames import Notify
from tests.sim.mutants import Replace, mutant


@mutant("a fold takes what comes again after a recovery", seeds=40, scenario="folds_crash")
def folded_before_doubles_are_out(replace: Replace) -> None:
    original = NotificationIntake._without

    def without(self: NotificationIntake, doubles: Any, exit_point: int, session: Any, chunk: Any, *more: Any) -> Any:
        return chunk if session.folds else original(self, doubles, exit_point, session, chunk, *more)

    replace(NotificationIntake, "_without", without)


@mutant("a client takes what a rule tells for a double, by its publisher's sequence", seeds=20, scenario="folds")
def told_is_judged_by_sequence(replace: Replace) -> None:
    original = Delivery.notify_told

    def notify_told(self: Delivery, frame: Notify, *, counted: bool) -> Any:
        run, sequence = frame.runs[0], int.from_bytes(frame.sequence[:8], "little")
        if sequence and not self.watermarks.raise_to(run[:2], sequence):
            self.taken += counted * len(frame.facts)
            return set()
        return original(self, frame, counted=counted)

    replace(Delivery, "notify_told", notify_told)


@mutant("a rule begins anew on another connection, and nobody is told", seeds=20, scenario="folds")
def restart_untold(replace: Replace) -> None:
    original = Folds.open

    def open(self: Folds, session: Any, number: int, query: Any, *, again: bool, **more: Any) -> None:
        original(self, session, number, query, again=False, **more)

    replace(Folds, "open", open)


@mutant("what a rule remembers outlives its client", seeds=20, scenario="folds")
def folds_outlive_the_client(replace: Replace) -> None:
    replace(Folds, "forget", lambda *_: None)


@mutant("the clock makes nothing due", seeds=20, scenario="folds")
def nothing_becomes_due(replace: Replace) -> None:
    replace(Folds, "tick", lambda *_: None)


@mutant("what has left the window still competes for the first places", seeds=20, scenario="folds")
def expired_candidates_stay(replace: Replace) -> None:
    def fire(self: TopRule, row: Any, at_us: int) -> list[Any]:
        row.due_us = at_us + self._within_us
        return []

    replace(TopRule, "fire", fire)
