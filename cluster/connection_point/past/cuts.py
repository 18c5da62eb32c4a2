"""Requests cuts of the matched output from the exit points, one at a time (`cluster/messages/past.py`).

A *cut* is an offset in each exit point's log. Every publication that was matched before the request is below it.
"""

from __future__ import annotations

from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.messages import EXIT_POINT, Cut, CutDone, Offsets, Peer, Send

REPEAT_MS = 250
"""The interval at which a request is repeated. An exit point ignores requests during a view change."""


class CutRequests:
    """The cut that this connection point is waiting for, if any."""

    def __init__(self, clock: Clock, membership: Membership, out: Output) -> None:
        self._clock = clock
        self._membership = membership
        self._out = out
        self._number = 0
        self._request: Cut | None = None
        self._unanswered: set[int] = set()  # the slots of the exit points that have yet to answer
        self._offsets: Offsets = {}
        self.is_partial = False  # whether any answer had `CutDone.is_partial`
        self.sent_ms = 0
        self.time_us = 0
        """When the latest cut was requested, in microseconds since 1970."""

    @property
    def is_pending(self) -> bool:
        return self._request is not None

    def begin(self) -> None:
        """Request a cut in the current cluster view."""
        view = self._membership.view
        assert view is not None, "a cut before a view"
        self._number += 1
        self._request, self.is_partial = Cut(view.epoch, self._number), False
        self._unanswered, self._offsets, self.time_us = set(view.exit_points), {}, self._clock.time_us
        self._send(self._request)

    def cancel(self) -> None:
        self._request = None

    def tick(self) -> None:
        """Repeat the request, or start again if the cluster view has changed."""
        request, view = self._request, self._membership.view
        if request is not None and view is not None and self._clock.now_ms - self.sent_ms >= REPEAT_MS:
            if request.epoch == view.epoch:
                self._send(request)
            else:
                self.begin()

    def answered(self, slot: int, done: CutDone) -> Offsets | None:
        """Record an exit point's answer, and return the cut once all exit points have answered."""
        if self._request != Cut(done.epoch, done.number) or slot not in self._unanswered:
            return None
        self._unanswered.remove(slot)
        self._offsets |= done.offsets
        self.is_partial |= done.is_partial
        if self._unanswered:
            return None
        self._request = None
        return self._offsets

    def _send(self, request: Cut) -> None:
        self.sent_ms = self._clock.now_ms
        self._out += [Send(Peer(EXIT_POINT, slot), request) for slot in sorted(self._unanswered)]
