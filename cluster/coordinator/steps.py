"""Runs a scaling operation as a series of membership changes, called steps.

Each step is one view change (`transition.py`), and is planned only when it starts, by comparing the current view with
the *target*: the slots that each layer should have in the end. *Newcomers* are only in the target, and *leavers* only
in the view. A step is *decided* once its commit is persisted, and can then no longer be aborted.
"""

from collections.abc import Sequence
from typing import Any

from cluster.coordinator.demand import NO_IDLE, Demand
from cluster.coordinator.leavers import Leavers
from cluster.coordinator.newcomers import Newcomers
from cluster.coordinator.operations import Operations
from cluster.coordinator.records import State
from cluster.coordinator.roster import Roster
from cluster.coordinator.shared import SharedState
from cluster.coordinator.target import next_view, target_of
from cluster.coordinator.transition import Transition, TransitionPhase
from cluster.coordinator.waves import Waves
from cluster.messages import MATCHER, Epoch, Failed, Peer
from cluster.view import View
from cluster.view.assignment import arrange


class Steps:
    """Starts, advances and aborts changes of the cluster view. A commit decision is persisted before it is sent."""

    def __init__(
        self,
        shared: SharedState,
        roster: Roster,
        operations: Operations,
        newcomers: Newcomers,
        leavers: Leavers,
        waves: Waves,
        demand: Demand,
    ) -> None:
        self._shared = shared
        self._roster = roster
        self._operations = operations
        self._newcomers = newcomers
        self._leavers = leavers
        self._waves = waves
        self._demand = demand

    def advance(self) -> None:
        """Start the next step of the scaling operation, unless a step is running or a prerequisite is missing."""
        shared = self._shared
        if shared.state is not State.SERVING or shared.view is None or shared.is_changing_view:
            return
        if shared.stored.users is None:
            return  # a connection point must serve before it leaves, or it could not publish its wills
        wanted = {Peer(layer, slot) for layer, some in shared.stored.wanted.items() for slot in some}
        present = {member.peer for member in shared.view.members}
        self._newcomers.dismiss_unwanted(wanted, present)
        self._leavers.cancel_removal(wanted)
        if not self._operations.running:
            self._flush_for_moved_clients()
            return  # after an abort the key groups stay where they are
        newcomers = sorted(wanted - present)
        if not self._newcomers.ensure_started(newcomers):
            return
        leavers = sorted(present - wanted)
        owners = arrange(shared.view.owners, shared.stored.target.grid)
        if not newcomers and not leavers and owners == shared.view.owners:
            self._operations.end("done")
            self._flush_for_moved_clients()
            return
        view = self._next_view(newcomers, leavers, owners)
        if view is not None:
            self._begin(view)

    def _flush_for_moved_clients(self) -> None:
        """Flush the notifications in flight to clients that moved although their connection point now stays."""
        if self._leavers.pop_needs_flush(self._shared.current_view.connection_points):
            self.flush()

    def _next_view(self, newcomers: Sequence[Peer], leavers: Sequence[Peer], owners: bytes) -> View | None:
        """Return the next step's view. If only clients keep a leaver in the view, move them; None means to wait."""
        shared = self._shared
        before = shared.current_view
        with_clients = self._leavers.with_clients(leavers)
        view = next_view(
            before,
            shared.stored.epoch + 1,
            shared.stored.target,
            owners,
            [shared.records[peer].member(peer) for peer in newcomers],
            with_clients,
            self._waves.group_limit(shared.stored.strategy),
        )
        if view is not None:
            return view
        self._leavers.move_clients(with_clients, spares_subscribers=self._operations.spares_subscribers)
        if not self._leavers.pop_needs_flush(before.connection_points):
            return None
        # Changing only the epoch flushes the notifications that are in flight to migrated clients.
        return self._same_view()

    def flush(self) -> None:
        """Start a view change that changes only the epoch, as a barrier. The cluster must be idle."""
        self._begin(self._same_view())

    def _same_view(self) -> View:
        """Return the current cluster view with the next epoch."""
        before = self._shared.current_view
        return View(Epoch(self._shared.stored.epoch + 1), before.members, before.owners)

    def _begin(self, view: View) -> None:
        shared = self._shared
        before = shared.current_view
        self._newcomers.deadline_ms = None
        shared.stored.epoch = view.epoch
        shared.persist()
        peers = tuple(sorted({member.peer for member in (*before.members, *view.members)}))
        self._operations.attach_transition()
        shared.transition = Transition(before, view, peers, shared.now_ms)
        loads = self._demand.of_process
        is_saturated = any(loads.get(member.peer, 0) >= NO_IDLE for member in before.members)
        shared.out += shared.transition.start(is_urgent=is_saturated or self._demand.is_saturated)

    def resume(self, peers: tuple[Peer, ...], reason: str) -> None:
        """Finish the view change that a coordinator crash interrupted: complete it if committed, else abort it."""
        shared = self._shared
        before = after = shared.current_view
        undecided = self.undecided
        if undecided:
            self.abandon(reason)
            after = View(Epoch(shared.stored.epoch), before.members, before.owners)
        shared.transition = Transition(before, after, peers, shared.now_ms)
        shared.out += shared.transition.abort(()) if undecided else shared.transition.commit()

    @property
    def undecided(self) -> bool:
        """Whether the coordinator crashed during a view change that it had not committed."""
        return self._shared.stored.epoch > self._shared.current_view.epoch

    def abandon(self, reason: str) -> None:
        """Abort the scaling operation whose current step was uncommitted when the coordinator crashed."""
        self._operations.attach_transition()
        self.keep_current_slots(reason)

    def answered(self, peer: Peer, message: Any) -> None:
        """Record a process's reply to the running view change, if any, and advance the phase after the last reply."""
        shared = self._shared
        transition = shared.transition
        if transition is None:
            return
        transition.now_ms = shared.now_ms
        self._start_next_phase(transition, transition.answered(peer, message))

    def left(self, peer: Peer) -> None:
        """Stop waiting for replies from a process that has left the cluster.

        A view change that is resumed after a coordinator crash may still include such a process.
        """
        transition = self._shared.transition
        if transition is not None:
            transition.now_ms = self._shared.now_ms
            self._start_next_phase(transition, transition.without(peer))

    def _start_next_phase(self, transition: Transition, completed: TransitionPhase | None) -> None:
        shared = self._shared
        match completed:
            case TransitionPhase.PREPARING:
                shared.out += transition.copy()
            case TransitionPhase.COPYING:
                self._decide(transition)
            case TransitionPhase.SWITCHING:
                shared.out += transition.retire()
            case TransitionPhase.RETIRING | TransitionPhase.ABORTING:
                self._finish_step(transition)

    def _decide(self, transition: Transition) -> None:
        """Commit the new cluster view. From this point the change completes despite any failure."""
        shared = self._shared
        members = {member.peer for member in transition.after.members}
        leavers = [member for member in transition.before.members if member.peer not in members]
        shared.stored.view = transition.after.install()
        shared.stored.leaving = [*shared.stored.leaving, *leavers]
        self._operations.attach_transition()  # a later operation may have taken over this view change
        if not self._operations.record_step(transition, committed=True):
            shared.persist()
        shared.out += transition.commit()
        former, shared.view = shared.current_view, transition.after
        self._roster.open_to_clients(
            [slot for slot in shared.view.connection_points if slot not in former.connection_points]
        )

    def _finish_step(self, transition: Transition) -> None:
        """Finish the cluster view change, and go on to the next scaling step."""
        shared = self._shared
        shared.transition = None
        committed = transition.phase is TransitionPhase.COMMITTED
        self._record_step(transition, committed=committed)
        self._leavers.remove_stopped()
        self._leavers.stop_departed()
        self.advance()  # also after an abort, because a new target may have been set in the meantime

    def _record_step(self, transition: Transition, *, committed: bool) -> None:
        """Record a view change in the history and metrics."""
        if transition.before is transition.after:
            return  # `resume` has only repeated the commit of a previous coordinator
        self._operations.record_step(transition, committed=committed)
        moved = (transition.groups, transition.entries, transition.bytes)
        self._shared.ledger.transition(transition.times.spent_ms, *moved, committed=committed, over=transition.over)

    def failed(self, peer: Peer, message: Failed) -> None:
        """Abort the cluster view change because a broker process has reported a failure."""
        transition = self._shared.transition
        reason = None if transition is None else transition.failed(peer, message)
        if reason is not None:
            self.abort(reason)

    def abort(self, reason: str) -> None:
        """Abort the scaling operation and any uncommitted step, and stop the processes that were started for it."""
        shared = self._shared
        self._operations.end("aborted", reason)
        transition = shared.transition
        if transition is not None and transition.can_abort:
            gone = [peer for peer, record in shared.records.items() if shared.lost(record)]
            shared.out += transition.abort(gone)
        self._reset_target()
        if transition is None:
            self.advance()
        elif transition.over:
            self._finish_step(transition)

    def keep_current_slots(self, reason: str) -> None:
        """Abort the scaling operation and keep the cluster at its current size. A committed step still completes."""
        self._operations.end("aborted", reason)
        self._reset_target()

    def _reset_target(self) -> None:
        shared = self._shared
        transition = shared.transition
        view = shared.current_view if transition is None or not transition.decided else transition.after
        shared.stored.want(target_of(view))
        self._newcomers.deadline_ms = None
        shared.persist()

    def interrupt(self, reason: str) -> None:
        """End the cluster view change, because processes have died and crash recovery takes precedence.

        An uncommitted view change is aborted together with its operation. Slices not yet in the view are stopped, and
        restarted after the recovery if they are still needed.
        """
        self._newcomers.deadline_ms = None
        transition = self._shared.transition
        if transition is not None and transition.can_abort:
            self.abort(reason)
        if self._shared.transition is not None:
            transition, self._shared.transition = self._shared.transition, None
            self._record_step(transition, committed=transition.decided)

    def watch(self) -> None:
        """Abort a scaling operation that depends on an unreachable process, or whose current step has timed out."""
        shared = self._shared
        transition = shared.transition
        if transition is None:
            records = shared.records.items()
            newcomers = [peer for peer, record in records if shared.lost(record) and not shared.in_view(peer)]
            if newcomers:
                self.abort(f"{', '.join(map(str, sorted(newcomers)))} lost")
            return
        lost = [peer for peer in transition.peers if peer in shared.records and shared.lost(shared.records[peer])]
        if transition.phase is TransitionPhase.ABORTING:
            for peer in lost:
                self._start_next_phase(transition, transition.without(peer))
        elif not transition.decided:
            limit_ms = shared.settings.prepare_timeout_ms
            matchers = [record for peer, record in shared.records.items() if peer.layer == MATCHER]
            transition.saw_copied(sum(one.counters.get("entries_copied", 0) for one in matchers))
            if lost:
                self.abort(f"{', '.join(map(str, lost))} lost")
            elif transition.now_ms - transition.progressed_ms > limit_ms:
                waits = ", ".join(map(str, sorted(transition.waiting)))
                self.abort(f"no answer within {limit_ms} ms from {waits}")
