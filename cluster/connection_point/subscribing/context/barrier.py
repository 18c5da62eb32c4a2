"""Tells when every matcher has handled all publications that access points had sent before some moment.

A change of a subscription reaches its matcher behind everything that its access point has sent before. So a barrier is
one change through each access point to each matcher: the removal of a subscription that does not exist. All clients
that wait at the same time share one barrier.
"""

from __future__ import annotations

from cluster.connection_point.clients.sessions import Sessions
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.subscribing.changes import Changes
from cluster.messages import ACCESS_POINT, Peer, client_key, subscription_id
from cluster.messages.ids import SUBSCRIPTION_MASK
from cluster.view import View


class MatcherBarrier:
    """Numbered barriers, one at a time.

    former:   the view before the present one, between Commit and Retire: its publications may still be underway.
    _changes: those of the barrier that was sent last, `_sent`, until they are confirmed.
    _nobody:  the number of a session that does not exist.
    """

    def __init__(self, membership: Membership, changes: Changes, sessions: Sessions) -> None:
        self._membership = membership
        self._all_changes = changes
        self._sessions = sessions
        self.former: View | None = None
        self._sent = 0
        self._changes: list[int] = []
        self._nobody: int | None = None

    @property
    def next(self) -> int:
        """The number of the first barrier that is sent after this moment."""
        return self._sent + 1

    def has_passed(self, barrier: int) -> bool:
        """Tell whether the matchers have confirmed this barrier; send it if it is its turn."""
        while self._changes and self._changes[-1] not in self._all_changes.underway:
            self._changes.pop()
        if barrier > self._sent and not self._changes:
            self._send()
        return barrier <= self._sent - bool(self._changes)

    def _send(self) -> None:
        views = [view for view in (self.former, self._membership.view, self._membership.next) if view is not None]
        access_points = views[0].access_points
        if any(view.access_points != access_points for view in views):
            return  # access points that come or go cannot be reached from here, so it waits for the end of that
        self._sent += 1
        if len(access_points) == 1:
            return  # every later change is behind these publications anyway
        if self._nobody is None:
            self._nobody = self._sessions.number()
        subscriptions = _one_for_each_matcher(
            subscription_id(client_key(self._membership.slot, self._nobody), 0), views
        )
        for slot in access_points:
            removals = [self._all_changes.note(self._nobody, None, None, one, None) for one in subscriptions]
            self._changes += [one.change for one in removals]
            self._all_changes.send(Peer(ACCESS_POINT, slot), removals)


def _one_for_each_matcher(first: int, views: list[View]) -> list[int]:
    """Return subscription ids from `first` on, so that each matcher with key groups holds one, in each view."""
    chosen = set()
    for view in views:
        missing = {slot for copy in view.copies for slot in copy.matchers}
        for subscription in range(first, first + SUBSCRIPTION_MASK):
            if not missing.isdisjoint(view.holders(subscription)):
                missing.difference_update(view.holders(subscription))
                chosen.add(subscription)
                if not missing:
                    break
    return sorted(chosen)
