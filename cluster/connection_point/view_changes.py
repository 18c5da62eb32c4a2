"""Applies the coordinator's changes of the cluster membership (view), and its recoveries, to a connection point.

A view change affects client traffic only if it reassigns the access points. From Commit on, each client's traffic
then goes to its new access point. A Switch marker on every lane to an access point lets the later layers preserve the
order.

When a slice of another layer dies, a recovery discards everything in flight. The connection point keeps client input
until it is acknowledged, and retransmits it: first the subscriptions that a new matcher lacks and the unconfirmed
changes, then the publications. The resulting duplicate notifications are filtered out on arrival.
"""

from cluster.connection_point.parts import Parts
from cluster.connection_point.queue.deduplication import restart_mark_expiry
from cluster.messages import (
    ACCESS_POINT,
    CONNECTION_POINT,
    COORDINATOR_PEER,
    MATCHER,
    EpochDone,
    Flush,
    Peer,
    Rebuild,
    Send,
    Settled,
    Switch,
)
from cluster.view import View
from cluster.view.routing import access_point_of, reroutes


class ViewChanges:
    """Updates the cluster membership view, and notifies the parts that a new view or a recovery affects."""

    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self._membership = parts.membership
        self._table = parts.table
        self._out = parts.out
        self.recovered = 0
        """The cluster view number (epoch) of the last recovery. Acknowledgements from before it are ignored."""

    def install(self, view: View) -> None:
        """Adopt the first cluster membership view that the coordinator sends."""
        self._membership.view = view
        self._view_changed()
        self._rebind(view)
        self._parts.channel.view_changed()

    def prepare(self, view: View) -> None:
        """Record the next cluster membership view, which takes effect when the coordinator commits it."""
        self._membership.next = view
        self._parts.channel.view_changed()
        self._view_changed()
        self._parts.view_barrier.begin()

    def commit(self, epoch: int) -> None:
        """Switch to the prepared cluster view, and reroute client traffic if its routes differ."""
        assert self._membership.view is not None, "a second view before a first"
        former = view = self._membership.view
        if self._membership.next is not None and self._membership.next.epoch == epoch:
            view = self._membership.next
            self._membership.view, self._membership.next = view, None
            self._parts.matcher_barrier.former = former
        if reroutes(former, view, ACCESS_POINT):
            self._parts.forwarder.send_all()
            for slot in sorted({*former.access_points, *view.access_points}):
                self._out.append(Send(Peer(ACCESS_POINT, slot), Switch(epoch, [])))
            self._rebind(view)
        self._out.append(Send(COORDINATOR_PEER, EpochDone(epoch)))
        self._view_changed()

    def abort(self, epoch: int) -> None:
        """Discard the prepared cluster view, because the coordinator has aborted the change."""
        self._membership.next = None
        self._parts.view_barrier.abort()
        self._view_changed()
        self._out.append(Send(COORDINATOR_PEER, Settled(epoch)))

    def _rebind(self, view: View) -> None:
        """Route each session's traffic through the access point that this cluster view assigns to it."""
        held = (session for session, *_ in self._parts.publication_intake.unstored.held)  # it may have ended
        for session in (*self._table.sessions.values(), *held):
            session.access_point = Peer(ACCESS_POINT, access_point_of(view, session.routing_key or session.key))

    def _view_changed(self) -> None:
        """Notify the parts that depend on the current or the next cluster membership view."""
        self._parts.interest.view_changed()
        self._parts.births.view_changed()
        self._parts.notice_board.view_changed()
        self._parts.will_watch.view_changed()
        self._parts.holder.view_changed()
        self._parts.retained.view(self._membership.known_slots)
        self._parts.client_departure.schedule_check()

    # Recovery ----------------------------------------------------------------------------------------------------

    def recover(self, view: View) -> None:
        """Start a recovery: discard the state of all unanswered requests to other layers."""
        parts = self._parts
        self._membership.view, self._membership.next = view, None
        self.recovered = view.epoch
        self._membership.recovering = True
        for session in self._table.sessions.values():
            restart_mark_expiry(session.queue)
            if session.arrival is not None:
                session.arrival.is_doubtful = True
        parts.watermarks.recover()
        parts.forwarder.discard()
        parts.publication_intake.unstored.discard()
        parts.changes.abandon_replay()
        parts.matcher_barrier.former = None
        parts.view_barrier.recover()
        parts.leavers.recover()
        parts.handovers.recover()
        parts.publication_intake.outcomes.abandon_orphans()
        parts.run_tokens.reset()
        parts.replays.recover()
        parts.retained.silence()
        self._view_changed()
        self._rebind(view)
        self._parts.channel.view_changed()
        if self._membership.slot not in view.connection_points:
            self._out.append(Flush())

    def rebuild(self, message: Rebuild) -> None:
        """Resend subscriptions to the matchers that were replaced in a recovery.

        If this connection point was itself restarted, all its subscriptions are resent.
        """
        view = self._membership.view
        if view is None or view.epoch != message.epoch:
            return
        everything = (CONNECTION_POINT, self._membership.slot) in message.replaced
        if everything:
            self._parts.durable_sessions.mark_registered()
        matchers = {slot for layer, slot in message.replaced if layer == MATCHER and slot in view.matchers}
        self._parts.changes.rebuild(view, matchers, everything=everything)

    def resume(self, epoch: int) -> None:
        """End a recovery: retransmit everything unacknowledged, and forward client traffic again."""
        parts = self._parts
        if self._membership.view is None or self._membership.view.epoch != epoch or not self._membership.recovering:
            return
        self._membership.recovering = False
        parts.subscription_intake.changed(parts.changes.outdated())
        parts.changes.send_unsent()
        parts.detached_publishers.resume()
        parts.publication_intake.send_again()
        parts.retained.go_on()
        parts.subscription_intake.ask_for_retained()
        parts.client_departure.schedule_check()
