"""Faults in the product that the simulation must find. Each function returns the context in which its fault exists."""

from __future__ import annotations

from unittest.mock import patch

from cluster.connection_point.rules.conditions.divisions import Divisions
from cluster.folding.fold import Fold


def _after(owner, name, change):
    original = getattr(owner, name)

    def changed(self, *arguments):
        result = original(self, *arguments)
        change(self, *arguments)
        return result

    return patch.object(owner, name, changed)


def no_barrier():
    """The giver cuts as soon as the receiver has subscribed."""
    return _after(Divisions, "received", lambda self, _: (self.view_change(), self.flushed()))


def no_watermarks():
    """The new part processes all the readings that it has buffered."""
    return _after(Divisions, "_cut", lambda _, division: division.cut.marks.clear())


def giver_goes_on():
    """The giver processes the readings of its former keys that were matched before the cut."""
    return _after(Fold, "divide", lambda self, *_: setattr(self, "buckets", None))


def cut_not_stored():
    """The giver keeps the keys' state only in memory until it is taken."""
    return patch.object(Divisions, "_save", lambda *_: None)


def narrows_early():
    """The exit points stop sending the giver its former keys before the cut is on disk."""

    def narrow(self, division):
        division.folded.unsaved_cut = 0
        self._changes.update_member(division.folded.session, division.folded.number)

    return _after(Divisions, "_cut", narrow)


MUTANTS = {
    one.__name__.replace("_", "-"): one
    for one in (no_barrier, no_watermarks, giver_goes_on, cut_not_stored, narrows_early)
}
