"""Mutants that break crash recovery; see `mutants.py`.

Each removes one rule of `cluster/messages/recovery.py`: retaining data until it is acknowledged, discarding stale
messages, retransmitting, deduplicating, or tracking the recovery in the coordinator. No known seed catches those with
`seeds=0`; `mutants.csv` names the unit tests that cover them.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import msgspec

from cluster.access_point.machine import AccessPoint
from cluster.connection_point.client_requests import ClientRequests
from cluster.connection_point.delivery.notification_intake import NotificationIntake
from cluster.connection_point.machine import ConnectionPoint
from cluster.connection_point.routing.changes import PendingChanges
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.subscribing.subscription_intake import SubscriptionIntake
from cluster.connection_point.view_changes import ViewChanges
from cluster.coordinator.recoveries import Recoveries
from cluster.coordinator.recovery import Recovery
from cluster.coordinator.shared import SharedState
from cluster.exit_point.machine import ExitPoint
from cluster.matcher.machine import Matcher
from cluster.messages import CONNECTION_POINT, Instruction, Peer, Persist, Recover, Renew, Result, Resume, Send
from cluster.view import View
from cluster.wire.sequences import Watermarks
from tests.sim.mutants import Replace, mutant

# Retention until acknowledgement


@mutant("after a recovery the exit point acknowledges on release", seeds=40, scenario="crash")
def acknowledged_too_early(replace: Replace) -> None:
    original = ExitPoint._settle

    def settle(self: ExitPoint, key: Any, publisher: Any) -> None:
        while self._oldest_epoch > 1 and publisher.pending:
            done = publisher.pending.pop(0)
            self._settlement._acknowledge(
                key, publisher, done, 1, done.rejected, done.outcome, self._handover, self._out
            )
        original(self, key, publisher)

    replace(ExitPoint, "_settle", settle)


@mutant("what a client has published is sent again without its oldest frame", seeds=20, scenario="crash")
def one_run_not_sent_again(replace: Replace) -> None:
    original = ViewChanges.resume

    def go_on(self: ViewChanges, epoch: int) -> None:
        oldest = {}
        for number, session in self._table.sessions.items():
            if len(session.publications.unacknowledged) > 1:
                oldest[number] = session.publications.unacknowledged.pop(0)
        original(self, epoch)
        for number, taken in oldest.items():
            self._table.sessions[number].publications.unacknowledged.insert(0, taken)

    replace(ViewChanges, "resume", go_on)


@mutant("what a client has published is sent again in reverse order", seeds=20, scenario="crash")
def sent_again_in_reverse(replace: Replace) -> None:
    original = ViewChanges.resume

    def go_on(self: ViewChanges, epoch: int) -> None:
        for session in self._table.sessions.values():
            session.publications.unacknowledged.reverse()
        original(self, epoch)
        for session in self._table.sessions.values():
            session.publications.unacknowledged.reverse()

    replace(ViewChanges, "resume", go_on)


# The registry -----------------------------------------------------------------------------------------------------


@mutant("one subscription of each connection point is not sent to a new matcher", seeds=90, scenario="crash")
def registry_hole(replace: Replace) -> None:
    original = PendingChanges._to_rebuild

    def to_rebuild(self: PendingChanges, view: View, matchers: Any, everything: bool, changes: Any) -> Iterator[Any]:
        for place, one in enumerate(original(self, view, matchers, everything, changes)):
            if place != len(changes):
                yield one

    replace(PendingChanges, "_to_rebuild", to_rebuild)


@mutant("a subscription that was closed is sent to a new matcher all the same", seeds=20, scenario="crash_inner")
def removal_lost(replace: Replace) -> None:
    original = SubscriptionIntake.unsubscribe
    original_rebuild = PendingChanges._to_rebuild

    def unsubscribe(self: SubscriptionIntake, session: Any, frame: Any) -> None:
        held = session.subscriptions.held.get(frame.number)
        original(self, session, frame)
        if held is not None:
            self._changes.__dict__.setdefault("closed", []).append((session, held))

    def to_rebuild(self: PendingChanges, *arguments: Any) -> Iterator[Any]:
        yield from original_rebuild(self, *arguments)
        for session, held in self.__dict__.get("closed", []):
            yield session.access_point, held

    replace(SubscriptionIntake, "unsubscribe", unsubscribe)
    replace(PendingChanges, "_to_rebuild", to_rebuild)


@mutant("what a client that leaves during a recovery had subscribed to is not removed", seeds=0, scenario="crash")
def leaver_not_removed(replace: Replace) -> None:
    original = ViewChanges.resume

    def go_on(self: ViewChanges, epoch: int) -> None:
        self._parts.changes.ended_sessions.clear()
        original(self, epoch)

    replace(ViewChanges, "resume", go_on)


@mutant("what a dead connection point's clients had subscribed to stays", seeds=40, scenario="crash_all")
def dead_clients_not_swept(replace: Replace) -> None:
    original = Matcher._recover

    def recover(self: Matcher, message: Recover) -> None:
        replaced = [one for one in message.replaced if one[0] != CONNECTION_POINT]
        original(self, msgspec.structs.replace(message, replaced=replaced))

    replace(Matcher, "_recover", recover)


@mutant("publications are sent again as soon as everybody is connected", seeds=110, scenario="crash_all")
def resumed_before_rebuilt(replace: Replace) -> None:
    original = Recovery.rebuild

    def rebuild(self: Recovery) -> list[Instruction]:
        assert self.view is not None, "nothing to rebuild for"
        connection_points = self.view.peers(CONNECTION_POINT)
        return [*original(self), *(Send(peer, Resume(self.view.epoch)) for peer in connection_points)]

    replace(Recovery, "rebuild", rebuild)


@mutant("a connection point takes requests of clients in the middle of a recovery", seeds=40, scenario="member_crash")
def requests_not_waited(replace: Replace) -> None:
    original = ClientRequests.__init__

    def init(self: ClientRequests, parts: Any) -> None:
        original(self, parts)
        self._membership = Membership(parts.membership.slot)

    replace(ClientRequests, "__init__", init)


# Stale messages


@mutant("an access point takes what was sent to it before the recovery", seeds=100, scenario="crash")
def void_accepted(replace: Replace) -> None:
    original = AccessPoint._recover

    def recover(self: AccessPoint, view: View) -> None:
        original(self, view)
        self._awaiting_renew.clear()

    replace(AccessPoint, "_recover", recover)


@mutant("a connection point does not say from where on things count again", seeds=10, scenario="crash")
def renew_missing(replace: Replace) -> None:
    original = ViewChanges.rebuild

    def rebuild(self: ViewChanges, message: Any) -> None:
        original(self, message)
        out = self._out
        self._out[:] = [one for one in out if not (isinstance(one, Send) and isinstance(one.message, Renew))]

    replace(ViewChanges, "rebuild", rebuild)


@mutant("an access point takes the Renew of an earlier recovery for that of this one", seeds=0, scenario="crash_all")
def old_renew_accepted(replace: Replace) -> None:
    original = AccessPoint._received

    def received(self: AccessPoint, peer: Peer, message: Any) -> None:
        if isinstance(message, Renew):
            self._awaiting_renew.discard(peer.slot)
        original(self, peer, message)

    replace(AccessPoint, "_received", received)


@mutant("a matcher takes batches and changes of an earlier epoch", seeds=100, scenario="crash")
def zombie_at_the_matcher(replace: Replace) -> None:
    original = Matcher._recover

    def recover(self: Matcher, message: Recover) -> None:
        original(self, message)
        self._recovered = 0

    replace(Matcher, "_recover", recover)


@mutant("an exit point takes results of an earlier epoch", seeds=20, scenario="crash")
def zombie_at_the_exit_point(replace: Replace) -> None:
    original = ExitPoint._join

    def join(self: ExitPoint, matcher: Peer, result: Result) -> None:
        since, self._oldest_epoch = self._oldest_epoch, min(self._oldest_epoch, result.epoch)
        original(self, matcher, result)
        self._oldest_epoch = since

    replace(ExitPoint, "_join", join)


@mutant("an exit point holds for delivered what it had released before the recovery", seeds=0, scenario="crash")
def released_remembered(replace: Replace) -> None:
    original = ExitPoint._recover

    def recover(self: ExitPoint, view: View) -> None:
        known = self._publishers.copy()
        original(self, view)
        for key, publisher in known.items():
            publisher.pending.clear()
            publisher.follower = None
            self._publishers[key] = publisher

    replace(ExitPoint, "_recover", recover)


@mutant("an exit point gives its tokens again after a recovery", seeds=0, scenario="crash")
def tokens_again(replace: Replace) -> None:
    original = ExitPoint._recover

    def recover(self: ExitPoint, view: View) -> None:
        original(self, view)
        self._settlement._next_token = 0

    replace(ExitPoint, "_recover", recover)


@mutant("a new connection point gives the numbers of its former incarnation's changes again", seeds=0, scenario="crash")
def change_numbers_again(replace: Replace) -> None:
    original = ConnectionPoint.__init__

    def init(self: ConnectionPoint, *arguments: Any) -> None:
        original(self, *arguments)
        self.parts.changes._last_number = 0

    replace(ConnectionPoint, "__init__", init)


# Duplicates


@mutant("a connection point forgets in a recovery what it has delivered", seeds=120, scenario="crash_all")
def watermarks_not_kept(replace: Replace) -> None:
    original = ViewChanges.recover

    def recover(self: ViewChanges, view: View) -> None:
        original(self, view)
        self._parts.watermarks._upto.clear()

    replace(ViewChanges, "recover", recover)


@mutant("instances of a publisher are not told apart in what was delivered", seeds=170, scenario="crash")
def watermark_over_instances(replace: Replace) -> None:
    original = Watermarks.take

    def take(self: Watermarks, of_run: Iterable[Sequence[str | int]], sequences: Iterable[int]) -> set[int]:
        return original(self, [(run[0], 1) for run in of_run], sequences)

    replace(Watermarks, "take", take)


@mutant("a double counts as delivered though its first copy waits for a place", seeds=0, scenario="crash")
def first_copy_not_waited_for(replace: Replace) -> None:
    original = NotificationIntake._deduplicate

    def without(self: NotificationIntake, *arguments: Any) -> Any:
        return original(self, *arguments)[0], []

    replace(NotificationIntake, "_deduplicate", without)


# The coordinator --------------------------------------------------------------------------------------------------


@mutant("a second death makes the coordinator forget the first one", seeds=100, scenario="crash")
def second_death_forgets_the_first(replace: Replace) -> None:
    original = Recovery.died

    def died(self: Recovery, peers: Mapping[Peer, int]) -> None:
        self.replaced.clear()
        original(self, peers)

    replace(Recovery, "died", died)


@mutant("the coordinator's next incarnation does not know who had died", seeds=300, scenario="crash_all")
def replaced_not_remembered(replace: Replace) -> None:
    original = SharedState.persist

    def persist(self: SharedState, operation: Any = None) -> None:
        replaced, self.stored.replaced = self.stored.replaced, []
        original(self, operation)
        self.stored.replaced = replaced

    replace(SharedState, "persist", persist)


@mutant("the view of a recovery is announced and not written down", seeds=0, scenario="crash_all")
def recovery_not_persisted(replace: Replace) -> None:
    original = Recoveries.connect

    def connect(self: Recoveries) -> None:
        out = self._shared.out
        before = len(out)
        original(self)
        out[before:] = [one for one in out[before:] if not isinstance(one, Persist)]

    replace(Recoveries, "connect", connect)


@mutant("a death takes back a view change that was decided", seeds=0, scenario="member_crash")
def decision_taken_back(replace: Replace) -> None:
    original = Recoveries.replace

    def taken_back(self: Recoveries, dead: Sequence[Peer], reason: str, **named) -> None:
        transition = self._shared.transition
        if transition is not None and transition.decided and not self._shared.stored.leaving:
            members = {member.peer for member in transition.before.members}
            if all(member.peer in members for member in transition.after.members):
                self._shared.view = transition.before
        original(self, dead, reason, **named)

    replace(Recoveries, "replace", taken_back)
