"""A barrier for waiting until the matchers have processed all publications that are already on their way to them.

A subscription change reaches a matcher after everything that its access point sent earlier. So a barrier is one no-op
change (removing a nonexistent subscription) through each access point to each matcher. Clients that wait at the same
time share a barrier.
"""

from cluster.connection_point.clients.sessions import SessionFactory
from cluster.connection_point.routing.changes import PendingChanges
from cluster.connection_point.state.membership import Membership
from cluster.messages import ACCESS_POINT, Peer, client_key, subscription_id
from cluster.messages.ids import SUBSCRIPTION_MASK
from cluster.view import View


class MatcherBarrier:
    """Sends numbered barriers to the matchers, one at a time."""

    def __init__(self, membership: Membership, changes: PendingChanges, sessions: SessionFactory) -> None:
        self._membership = membership
        self._all_changes = changes
        self._sessions = sessions
        self.former: View | None = None
        """The previous cluster view, kept after a change while publications routed by it may still be in flight."""
        self._sent = 0  # the number of the latest barrier
        self._changes: list[int] = []
        """The no-op subscription changes of the latest barrier that the matchers have not confirmed."""
        self._nobody: int | None = None
        """An unused session number, under which the barrier's no-op subscription changes are sent."""

    @property
    def next(self) -> int:
        return self._sent + 1

    def has_passed(self, barrier: int) -> bool:
        """Return whether the matchers have confirmed this barrier. Send it if no earlier barrier is pending."""
        while self._changes and self._changes[-1] not in self._all_changes.in_flight:
            self._changes.pop()
        if barrier > self._sent and not self._changes:
            self._send()
        last_confirmed = self._sent - 1 if self._changes else self._sent
        return barrier <= last_confirmed

    def _send(self) -> None:
        views = [view for view in (self.former, self._membership.view, self._membership.next) if view is not None]
        access_points = views[0].access_points
        if any(view.access_points != access_points for view in views):
            return  # joining or leaving access points are unreachable from here, so wait for the transition to end
        self._sent += 1
        if len(access_points) == 1:
            return  # with one access point, later changes are already ordered after all publications
        if self._nobody is None:
            self._nobody = self._sessions.number()
        subscriptions = _one_for_each_matcher(
            subscription_id(client_key(self._membership.slot, self._nobody), 0), views
        )
        for slot in access_points:
            removals = [self._all_changes.create(self._nobody, None, None, one, None) for one in subscriptions]
            self._changes += [one.change for one in removals]
            self._all_changes.send(Peer(ACCESS_POINT, slot), removals)


def _one_for_each_matcher(first: int, views: list[View]) -> list[int]:
    """Return subscription ids that together are routed to every matcher.

    The ids are chosen from `first` upwards, and cover the matchers of all the given cluster views.
    """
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
