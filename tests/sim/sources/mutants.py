"""Faults in the product that the simulation must find. Each function returns the context in which its fault exists."""

from __future__ import annotations

from unittest.mock import patch

from msgspec.structs import replace

from cluster.client.core.sources import Sources
from cluster.connection_point.interest import wishes
from cluster.connection_point.interest.awake import Awake
from cluster.connection_point.interest.own_sources import OwnSources
from cluster.connection_point.interest.tracker import InterestTracker
from cluster.interest import boxes
from cluster.interest.announcement import Announcement
from cluster.language.normal import OneOf
from cluster.wire.frames import LeaseRenewed


def missing_answer_is_no():
    """A source is not wanted as soon as one connection point has said so."""
    original = OwnSources._update

    def update(self, source):
        if not source.is_known and b"" in source.answers.values():
            self._send(source, b"")
        original(self, source)

    return patch.object(OwnSources, "_update", update)


def lease_from_receipt():
    """The lease starts when the reply to a renewal arrives, and not when the renewal was sent."""
    original = Sources.received

    def received(self, frame):
        if isinstance(frame, LeaseRenewed):
            self._renewing_s = self.clock()
        original(self, frame)

    return patch.object(Sources, "received", received)


def crashed_answer_forgotten():
    """The sources that only a restarted connection point wanted are put to sleep until it answers."""
    original = InterestTracker._restarted

    def restarted(self, slot):
        original(self, slot)
        self._own.removed(slot)
        for source in self._own.by_id.values():
            if not any(source.answers.values()):
                self._own._send(source, b"")

    return patch.object(InterestTracker, "_restarted", restarted)


def narrow_box_of_not():
    """The box of `x != 1` is that of `x == 1`."""
    original = boxes._range
    return patch.object(
        boxes, "_range", lambda atom: original(replace(atom, negated=False) if type(atom) is OneOf else atom)
    )


def unannounced_attribute_passes():
    """A closed announcement does not stop a reading with a new attribute."""
    return patch.object(Announcement, "misfit", lambda *_: "")


def narrower_before_wider():
    """Narrower interest is sent without a sync, so it can overtake the wider answer from a subscription's new place."""
    original = OwnSources._narrow

    def narrow(self, source, wanted):
        if wanted != source.sent:
            self._send(source, wanted)
        original(self, source, wanted)

    return patch.object(OwnSources, "_narrow", narrow)


def awake_without_confirmation():
    """A source counts as awake once its interest has been sent."""
    return patch.object(Awake, "_has_heard", lambda *_: True)


def lost_source_forgotten():
    """A source that has lost its connection without noticing is not waited for."""
    return patch.object(Awake, "lose", lambda *_: None)


def passive_wakes():
    """A subscription with `wakes=False` counts as interest."""
    return patch.object(wishes, "wakes", lambda *_: True)


MUTANTS = {
    one.__name__.replace("_", "-"): one
    for one in (
        *(missing_answer_is_no, lease_from_receipt, crashed_answer_forgotten, narrow_box_of_not),
        *(unannounced_attribute_passes, narrower_before_wider, awake_without_confirmation),
        *(lost_source_forgotten, passive_wakes),
    )
}
