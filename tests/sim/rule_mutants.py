"""Mutants that make rules emit wrong results or omit results; see `mutants.py`.

They break the integration of folds with the cluster. `properties/test_rules.py` checks the folds themselves against
reference implementations on random streams.
"""

from typing import Any
from unittest.mock import patch

from cluster.client.core.delivery import Delivery
from cluster.connection_point.delivery import notification_intake
from cluster.connection_point.delivery.notification_intake import NotificationIntake
from cluster.connection_point.delivery.run_tokens import RunTokens
from cluster.connection_point.journal import SaveWatermarks
from cluster.connection_point.migration import memory_cargo
from cluster.connection_point.queue.marks import SessionMarks
from cluster.connection_point.rules.rule_resumption import RuleResumption
from cluster.connection_point.rules.runner import RuleRunner
from cluster.connection_point.state.rule_subscription import Backlog
from cluster.rules import running as fold_module
from cluster.rules.condition import ConditionRule
from cluster.rules.periods import PeriodRule
from cluster.rules.running import RunningRule
from cluster.rules.top import TopRule
from cluster.wire.frames import Notify
from tests.sim.mutants import Replace, mutant


@mutant("a fold takes what comes again after a recovery", seeds=40, scenario="folds_crash")
def folded_before_doubles_are_out(replace: Replace) -> None:
    original = NotificationIntake._deduplicate

    def without(self: NotificationIntake, session: Any, *more: Any) -> Any:
        return original(self, session, *more[:-1], set() if session.rule_subscriptions else more[-1])

    replace(NotificationIntake, "_deduplicate", without)


@mutant("a client takes what a rule tells for a double, by its publisher's sequence", seeds=20, scenario="folds")
def told_is_judged_by_sequence(replace: Replace) -> None:
    original = Delivery.notify_results

    def notify_results(self: Delivery, frame: Notify, *, counted: bool) -> Any:
        run, sequence = frame.runs[0], int.from_bytes(frame.sequence[:8], "little")
        if sequence and not self.watermarks.raise_to(run[:2], sequence):
            self.taken += counted * len(frame.facts)
            return set()
        return original(self, frame, counted=counted)

    replace(Delivery, "notify_results", notify_results)


@mutant("a rule begins anew on another connection, and nobody is told", seeds=20, scenario="folds")
def restart_untold(replace: Replace) -> None:
    original = RuleRunner.open

    def open(self: RuleRunner, session: Any, number: int, query: Any, *, again: bool, **more: Any) -> None:
        original(self, session, number, query, again=False, **more)

    replace(RuleRunner, "open", open)


@mutant("what a rule remembers outlives its client", seeds=20, scenario="folds")
def folds_outlive_the_client(replace: Replace) -> None:
    replace(RuleRunner, "forget", lambda *_: None)


@mutant("the clock makes nothing due", seeds=20, scenario="folds")
def nothing_becomes_due(replace: Replace) -> None:
    replace(RuleRunner, "tick", lambda *_: None)


@mutant("what has left the window still competes for the first places", seeds=20, scenario="folds")
def expired_candidates_stay(replace: Replace) -> None:
    def fire(self: TopRule, row: Any, at_us: int) -> list[Any]:
        row.due_us = at_us + self._within
        return []

    replace(TopRule, "fire", fire)


@mutant("a candidate goes when one newer reading outranks it", seeds=20, scenario="folds")
def outranked_by_one_goes(replace: Replace) -> None:
    replace(TopRule, "_replaces", lambda *_: True)
    replace(TopRule, "_prune", lambda self, row: row.rebuild(list(row.candidates.values())[-1:]))


@mutant("a condition takes a reading before what was due by its time", seeds=20, scenario="folds")
def reading_before_what_is_due(replace: Replace) -> None:
    replace(ConditionRule, "by_clock", True)


@mutant("an urgent reading overtakes what is held of its publisher", seeds=20, scenario="folds")
def urgent_before_what_is_held(replace: Replace) -> None:
    original = PeriodRule.take
    replace(PeriodRule, "take", lambda *given: sorted(original(*given), key=lambda told: told.what != "urgent"))


# Crashes -------------------------------------------------------------------------------------------------------------


@mutant("the clock of the folds runs on during a recovery", seeds=40, scenario="folds_crash")
def clock_runs_in_a_recovery(replace: Replace) -> None:
    original = RuleRunner.tick

    def tick(self):
        with patch.object(self._membership, "recovering", False):
            original(self)

    replace(RuleRunner, "tick", tick)


@mutant("the time in which the connection point was away counts as silence", seeds=40, scenario="folds_homes")
def pause_counts_as_silence(replace: Replace) -> None:
    replace(RunningRule, "pause", lambda *_: None)


@mutant("timers are not made from the rows when these are read", seeds=40, scenario="folds_homes")
def timers_not_made_from_rows(replace: Replace) -> None:
    original = RunningRule.resume

    def resume(self, *given):
        original(self, *given)
        self._timers, self._scheduled = [], {}

    replace(RunningRule, "resume", resume)


@mutant("the steps behind a large row are not taken again", seeds=40, scenario="folds_homes")
def steps_not_repeated(replace: Replace) -> None:
    replace(fold_module, "replay_steps", lambda *_: None)


@mutant("how far publishers were taken is not written for what folds take", seeds=40, scenario="folds_homes")
def folded_without_took(replace: Replace) -> None:
    replace(notification_intake, "SaveWatermarks", lambda _: SaveWatermarks({}))


@mutant("a reading is Delivered before its rows are on disk", seeds=40, scenario="folds_homes")
def delivered_before_the_rows(replace: Replace) -> None:
    replace(RunTokens, "hold_until_stored", lambda *_: None)


# Moves ---------------------------------------------------------------------------------------------------------------


@mutant("the new home folds while the former one still does", seeds=40, scenario="folds_moves")
def both_homes_fold(replace: Replace) -> None:
    original = RuleRunner._apply

    def apply(self, subscription, arrival, attributes):
        return (RuleRunner.feed if subscription.awaits_state else original)(self, subscription, arrival, attributes)

    replace(RuleRunner, "_apply", apply)


def _moved_with(replace: Replace, **other: Any) -> None:
    original = RunningRule.encoded

    def encoded(self):
        with patch.multiple(self, **other):
            return original(self)

    replace(RunningRule, "encoded", encoded)


@mutant("a move forgets the rows", seeds=40, scenario="folds_moves")
def move_forgets_the_rows(replace: Replace) -> None:
    _moved_with(replace, rows={})


@mutant("a move forgets how much was told", seeds=40, scenario="folds_moves")
def move_forgets_the_numbers(replace: Replace) -> None:
    _moved_with(replace, emitted=0)


@mutant("the new home folds again what the former one took", seeds=40, scenario="folds_moves")
def backlog_folded_again(replace: Replace) -> None:
    original = RuleResumption.take_over
    replace(RuleResumption, "take_over", lambda *given: original(*given[:3], SessionMarks(), *given[4:]))


@mutant("a client's new session folds again what its former one took", seeds=40, scenario="folds_moves")
def rules_move_without_marks(replace: Replace) -> None:
    replace(memory_cargo, "marks_to_send", lambda _: [])


@mutant("what matches while the state is underway is not kept", seeds=40, scenario="folds_moves")
def backlog_not_kept(replace: Replace) -> None:
    replace(Backlog, "add", lambda *_: None)
