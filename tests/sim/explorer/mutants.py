"""Faults in the product that the explorer must find. `test_explorer.py` lists the pass that finds each."""

from __future__ import annotations

from tests.sim.combined.mutants import after, around, changed, returns
from tests.sim.edge.mutants import together


def _keep_copies(_, sender):
    sender.cancel_barrier()


def _grant_nothing(former, *_):
    former.take_output()


def _full_window():
    sdk = after("client.core.move.FormerSession.__init__", _grant_nothing)
    return together(sdk(), returns(".queue.flight.Flight.widen")())


MUTANTS = {
    "window-stays-full": _full_window,
    "retained-come-again": returns("client.core.served.Served.connecting"),
    "copy-survives-recovery": around(".migration.session_sender.SessionSender.recover", _keep_copies),
    "successor-survives-recovery": returns(".migration.successors.Successors.recover"),
    "taker-deduplicates": changed(".state.records.Session.marks", lambda _: property(lambda one: one.queue.marks)),
    "retained-copy-follows": returns(".state.session_rules.SessionRules.remember"),
    "frozen-session-forgotten": returns(".migration.session_sender.SessionSender.restore"),
}
