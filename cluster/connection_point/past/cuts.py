"""Requests cuts of the matched output from the exit points, one at a time (`cluster/messages/past.py`).

A *cut* is an offset in each exit point's log. Every publication that was matched before the request is below it.

The exit points commit at different moments, so one may include a device's row whose predecessor another has left out.
If a device can have rows in several logs, a cut that will be read is therefore also bounded by a stamp. A first request
makes the exit points append what was matched, a sync of their clocks yields the stamp, and a second request commits.
All rows up to the stamp are then committed, and all later ones reach the backlog.

A cut that nobody waits for is *staggered*: the exit points are asked in turns. Each seals a segment to answer, and
counts its next segment's age from then, so they would otherwise always load their shared cores and disks together.
"""

from functools import partial

from cluster.connection_point.clients.clock_sync import ClockSync, spans_logs
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.helpers.deadlines import NO_DEADLINE, Deadline
from cluster.messages import EXIT_POINT, Cut, CutDone, Offsets, Peer, Send, Stamp
from cluster.view import View

REPEAT_MS = 250
"""The interval at which a request is repeated. An exit point ignores requests during a view change."""
TURNS = 8
"""A staggered cut reaches all exit points in at most this many turns, which are REPEAT_MS apart."""


class CutRequests:
    """The cut that this connection point is waiting for, if any."""

    def __init__(self, clock: Clock, membership: Membership, out: Output, clocks: ClockSync) -> None:
        self._clock = clock
        self._membership = membership
        self._out = out
        self._clocks = clocks
        self._number = 0
        self._request: Cut | None = None
        self._unanswered: set[int] = set()  # the slots of the exit points that have yet to answer
        self._later: list[list[int]] = []  # those that have not been asked yet, by turn
        self._offsets: Offsets = {}
        self.is_partial = False  # whether any answer had `CutDone.is_partial`
        self._is_read = False  # whether a subscription will read up to the cut
        self.until: Stamp | None = None
        """The stamp at which a reader must stop, if the offsets alone are not consistent."""
        self.sent_ms = 0
        self.time_us = 0
        """When the latest cut was requested, in microseconds since 1970."""

    @property
    def is_pending(self) -> bool:
        return self._request is not None

    def begin(self, *, is_read: bool, is_staggered: bool = False) -> None:
        """Request a cut in the current cluster view. Without `is_read`, it only advances live subscriptions."""
        view = self._membership.view
        assert view is not None, "a cut before a view"
        self._is_read, self.is_partial, self.until, self.time_us = is_read, False, None, self._clock.time_us
        slots = sorted(view.exit_points)
        self._later = [slots[turn::TURNS] for turn in range(1, min(len(slots), TURNS))] if is_staggered else []
        self._ask(view, commits=not (is_read and spans_logs(view)))

    def _ask(self, view: View, *, commits: bool) -> None:
        self._number += 1
        self._request = Cut(view.epoch, self._number, commits)
        self._unanswered, self._offsets = set(view.exit_points), {}
        self._send(self._request)

    def _commit(self, first: Cut) -> None:
        """Ask the exit points to commit their logs, now that their clocks are synced."""
        view, (epoch, time_us) = self._membership.view, self._clocks.highest
        if self._request == first and view is not None and view.epoch == first.epoch:  # or `tick` starts again
            self.until = first.epoch, time_us if epoch == first.epoch else 0
            self._ask(view, commits=True)

    def hurry(self) -> None:
        """Ask all remaining exit points now, because a subscription waits for the next cut."""
        if self._request is not None and self._later:
            self._later = []
            self._send(self._request)

    def cancel(self) -> None:
        self._request = None

    def tick(self) -> None:
        """Repeat the request, or start again if the cluster view has changed."""
        request, view = self._request, self._membership.view
        if request is not None and view is not None and self._clock.now_ms - self.sent_ms >= REPEAT_MS:
            if request.epoch == view.epoch:
                del self._later[:1]
                self._send(request)
            else:  # not staggered, or frequent view changes would never let it finish
                self.begin(is_read=self._is_read)

    def deadline_ms(self) -> Deadline:
        return NO_DEADLINE if self._request is None else self.sent_ms + REPEAT_MS

    def answered(self, slot: int, done: CutDone) -> Offsets | None:
        """Record an exit point's answer, and return the cut once all exit points have answered."""
        request = self._request
        if (
            request is None
            or (request.epoch, request.number) != (done.epoch, done.number)
            or slot not in self._unanswered
        ):
            return None
        self._unanswered.remove(slot)
        self._offsets |= done.offsets
        self.is_partial |= done.is_partial
        if done.is_partial and self.until is not None:
            self.until = min(self.until, (done.epoch, done.sealed_us))
        if self._unanswered:
            return None
        if not request.commits:
            self._clocks.after(None, partial(self._commit, request))
            return None
        self._request = None
        return self._offsets

    def _send(self, request: Cut) -> None:
        self.sent_ms = self._clock.now_ms
        due = self._unanswered.difference(*self._later)
        self._out += [Send(Peer(EXIT_POINT, slot), request) for slot in sorted(due)]
