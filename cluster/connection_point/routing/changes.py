"""Numbers subscription changes, sends them to the matchers, and tracks them until the matchers confirm them.

The subscriptions of departed clients are removed gradually. Otherwise ten clients with 10,000 subscriptions each could
stall the matchers for a second.

A recovery resends the unconfirmed changes, and the subscriptions that a new matcher lacks, also gradually
(`ChangeReplay`). Removals for departed clients wait until the recovery ends.

A durable session's change is *gated* while it waits for its disk write (`state/output_gate.py`). If the matchers
applied it first, a crash could restore a subscription that has missed publications.
"""

from collections import deque
from collections.abc import Callable, Iterator
from functools import partial

from cluster.connection_point.journal import Journal
from cluster.connection_point.routing.forwarder import Forwarder
from cluster.connection_point.routing.shared_groups import group_member
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import PendingChange, Session
from cluster.connection_point.state.table import ClientTable
from cluster.messages import (
    ACCESS_POINT,
    COORDINATOR_PEER,
    Again,
    ChangeSubscriptions,
    ClientKey,
    Peer,
    Rebuilt,
    Renew,
    Send,
    SubscriptionChange,
    client_key,
)
from cluster.messages.ids import SESSION_MASK, SUBSCRIPTION_MASK, first_number
from cluster.view import View
from cluster.view.routing import access_point_of
from cluster.wire.retention import REMOVED

CHANGES_IN_FLIGHT = 1024
CHANGE_BYTES_IN_FLIGHT = 128 << 10
"""Limits on the number and total size of unconfirmed subscription changes.

A matcher takes about 4 ms to add 100 kB of filters and 3 ms to remove them, and matches no publications meanwhile.
"""
REMOVALS_IN_FLIGHT = 500
REMOVAL_BYTES_IN_FLIGHT = 64 << 10
"""Limits on how many subscriptions of ended sessions are being removed from the matchers at once.

One limit is a count and the other is in bytes. They amount to 5 ms of a matcher's time, and leave capacity for the
requests of connected clients.
"""
REPLAYED_AT_ONCE = 500
"""The number of subscription changes that a recovery resends per batch, about 10 ms of a matcher's time."""
REPLAYED_IN_FLIGHT = 4000
REPLAYED_BYTES_IN_FLIGHT = 1 << 20
"""Flow-control limits, by count and bytes, for resending subscription changes during a recovery.

They apply to the changes that are not yet confirmed. A new matcher that received seconds of work at once would miss its
heartbeats, and be declared dead.
"""
_REMOVED = REMOVED.encode()  # occurs in the encoded filter of a subscription that asks for removal notices


class ChangeReplay:
    """Resends subscription changes to the matchers during a recovery, with a limit on unconfirmed changes.

    `changes` yields (access point, change), and is consumed lazily as changes are sent.
    """

    def __init__(self, changes: Iterator[tuple[Peer, SubscriptionChange]]) -> None:
        self._changes: Iterator[tuple[Peer, SubscriptionChange]] | None = changes
        self._unanswered: dict[int, int] = {}  # change number -> size of its normal form
        self._bytes = 0

    @property
    def done(self) -> bool:
        return self._changes is None and not self._unanswered

    @property
    def can_send(self) -> bool:
        """Whether another batch can be sent without waiting for confirmations."""
        has_capacity = len(self._unanswered) < REPLAYED_IN_FLIGHT and self._bytes < REPLAYED_BYTES_IN_FLIGHT
        return self._changes is not None and has_capacity

    def answered(self, change: int) -> None:
        self._bytes -= self._unanswered.pop(change, 0)

    def step(self) -> dict[Peer, list[SubscriptionChange]]:
        """Return the next batch of changes to resend, grouped by access point."""
        chosen: dict[Peer, list[SubscriptionChange]] = {}
        for _ in range(min(REPLAYED_AT_ONCE, REPLAYED_IN_FLIGHT - len(self._unanswered))):
            if self._bytes >= REPLAYED_BYTES_IN_FLIGHT:
                break
            following = None if self._changes is None else next(self._changes, None)
            if following is None:
                self._changes = None
                break
            access_point, change = following
            if change.change not in self._unanswered:
                self._unanswered[change.change] = change.size
                self._bytes += change.size
                chosen.setdefault(access_point, []).append(change)
        return chosen


class PendingChanges:
    """Tracks the subscription changes that are in flight to the matchers.

    Args:
        on_change: Called with the numbers of the session and the subscription, for each change.
        on_uplink: Called for a subscription that asks for removal notices (`wire/retention.py`).
    """

    def __init__(
        self,
        membership: Membership,
        table: ClientTable,
        out: Output,
        incarnation: int,
        forwarder: Forwarder,
        journal: Journal,
        on_change: Callable[[int, int], None],
        on_uplink: Callable[[], None],
    ) -> None:
        self._membership = membership
        self._table = table
        self._out = out
        self._forwarder = forwarder
        self._journal = journal
        self._on_change = on_change
        self._on_uplink = on_uplink
        self._last_number = first_number(incarnation)
        self.in_flight: dict[int, PendingChange] = {}
        """The changes that the matchers have not confirmed, by change number."""
        self._by_subscription: dict[int, deque[int]] = {}
        """For each subscription, the numbers of its in-flight changes, ascending."""
        self._confirmed_early: set[int] = set()
        """Changes confirmed ahead of an older change of the same subscription. They wait, to keep replies in order."""
        self.withheld: list[int] | None = None
        """The confirmations of new filters that do not count yet (`membership/fence.py`); None while all count."""
        self._bytes = 0  # the size of all changes in flight, including the gated ones
        self._gated: dict[int, int] = {}
        """The size of each change that waits at the output gate (`state/output_gate.py`), by change number."""
        self._gated_bytes = 0
        self.ended_sessions: deque[tuple[ClientKey, deque[SubscriptionChange]]] = deque()
        """Ended sessions, each with its subscriptions that remain to be removed (at least one)."""
        self._removals: dict[int, int] = {}
        """The unconfirmed removals for ended sessions: change number -> bytes removed."""
        self._unsent: list[tuple[Peer, list[SubscriptionChange]]] = []
        """Changes made during a recovery, to be sent when it ends."""
        self.replay: ChangeReplay | None = None
        """The subscription changes that the current recovery is resending; None once all are confirmed."""

    @property
    def full(self) -> bool:
        """Whether too many sent changes are unconfirmed, so that clients' subscription requests must wait."""
        count, size = len(self.in_flight) - len(self._gated), self._bytes - self._gated_bytes
        return count >= CHANGES_IN_FLIGHT or size >= CHANGE_BYTES_IN_FLIGHT

    @property
    def gated(self) -> int:
        """The number of changes that wait at the output gate."""
        return len(self._gated)

    @property
    def is_gate_full(self) -> bool:
        """Whether too many changes wait for the disk, so that durable sessions' subscription requests must wait."""
        is_full = len(self._gated) >= CHANGES_IN_FLIGHT or self._gated_bytes >= CHANGE_BYTES_IN_FLIGHT
        return is_full or self._journal.is_backlogged()

    @property
    def settled(self) -> bool:
        """Whether the matchers have confirmed all changes, including the removals for departed clients."""
        return not self.in_flight and not self.ended_sessions and not self._journal.gated

    def number(self) -> int:
        """Allocate the next change number. Numbers keep increasing across restarts."""
        self._last_number += 1
        return self._last_number

    def create(
        self, session: int, request: int | None, closed: int | None, subscription: int, normal_form: bytes | None
    ) -> SubscriptionChange:
        """Create a subscription change, and track it until the matchers confirm it.

        `subscription` is the cluster-wide id, and a `normal_form` of None removes it. If a client has requested the
        change, `request` is what to answer, and `closed` is the client's number for a subscription that it closes.
        """
        self._table.recounted.add(session)
        number = subscription & SUBSCRIPTION_MASK
        self._table.shared_rules.update(session, number, normal_form)
        self._on_change(session, number)
        if normal_form is not None and _REMOVED in normal_form:
            self._on_uplink()
        owner = self._table.sessions.get(session)
        member = None if owner is None or normal_form is None else group_member(owner, number)
        change = SubscriptionChange(self.number(), subscription, normal_form, member)
        former = None if owner is None else owner.subscriptions.held.get(number)
        size = change.size + (0 if former is None else former.size)
        pending = self.in_flight[change.change] = PendingChange(session, request, closed, size, change)
        # Only a change that can take matches away is gated, since additional matches wait for the disk anyway. Any
        # other change just must not overtake a gated one.
        if session in self._journal.gated:
            replaces = former is not None and (former.normal_form, former.member) != (normal_form, member)
            if replaces or any(earlier in self._gated for earlier in self._by_subscription.get(subscription, ())):
                pending.journal_batch = self._journal.gated[session]
                self._gated[change.change] = size
                self._gated_bytes += size
        self._by_subscription.setdefault(subscription, deque()).append(change.change)
        self._bytes += size
        if owner is not None and owner.durable is not None:
            owner.subscriptions.unanswered += 1
        return change

    def renew(self, session: Session, number: int, normal_form: bytes) -> int:
        """Update a subscription's filter at the matchers if it differs. Return the number of its latest change."""
        change = session.subscriptions.held[number]
        if normal_form != change.normal_form:
            session.queue.save_normal_form(number, normal_form)  # first, because it closes the output gate
            return self._replace(session, number, normal_form)
        return change.change

    def answered(self, numbers: list[int]) -> list[PendingChange]:
        """Record the matchers' confirmations, and return the changes that are now complete, in order per subscription.

        Confirmations can arrive out of order through different access points, or during a recovery.
        """
        answered = []
        for number in numbers:
            if self.replay is not None:
                self.replay.answered(number)
            self._removals.pop(number, None)
            change = self.in_flight.get(number)
            if change is None:
                continue  # duplicate confirmation of a change that a recovery resent
            if self.withheld is not None and change.message.normal_form is not None:
                self.withheld.append(number)
                continue
            self._confirmed_early.add(number)
            order = self._by_subscription[change.message.subscription]
            while order and order[0] in self._confirmed_early:
                self._confirmed_early.discard(order[0])
                answered.append(self.in_flight.pop(order.popleft()))
                self._bytes -= answered[-1].size
            if not order:
                del self._by_subscription[change.message.subscription]
        return answered

    def update_groups(self, session: Session) -> None:
        """Update the matchers' shared-subscription groups after a durable session connects, disconnects or arrives."""
        subscriptions = session.subscriptions
        for number in subscriptions.held if subscriptions.shared_any else ():
            self.update_member(session, number)

    def update_member(self, session: Session, number: int) -> int:
        """Send a subscription's group membership to the matchers if it has changed. Return the change, or 0."""
        held = session.subscriptions.held[number]
        if held.member == group_member(session, number):
            return 0
        return self._replace(session, number, held.normal_form)

    def _replace(self, session: Session, number: int, form: bytes | None) -> int:
        """Send a new version of an open subscription without a client's request, and return the change's number."""
        owner, subscription = session.key & SESSION_MASK, session.subscriptions.held[number].subscription
        change = self.create(owner, request=None, closed=None, subscription=subscription, normal_form=form)
        session.subscriptions.held[number] = change
        self.send(session.access_point, [change])
        return change.change

    def close_all(self, session: Session) -> None:
        """Queue all subscriptions of an ended session for removal from the matchers."""
        self._table.recounted.add(session.key & SESSION_MASK)
        if held := session.subscriptions.held:
            self.ended_sessions.append((session.key, deque(held[number] for number in sorted(held))))
            self.send_removals()

    def send_removals(self) -> None:
        """Send the next removals for ended sessions, within the limit on unconfirmed removals."""
        if not self.ended_sessions or not self._membership.can_route:
            return
        size = sum(self._removals.values())
        while self.ended_sessions and len(self._removals) < REMOVALS_IN_FLIGHT and size < REMOVAL_BYTES_IN_FLIGHT:
            key, subscriptions = self.ended_sessions[0]
            held = subscriptions.popleft()
            if not subscriptions:
                self.ended_sessions.popleft()  # pop now, so that `settled` is true when the last removal is confirmed
            change = self.create(
                key & SESSION_MASK, request=None, closed=None, subscription=held.subscription, normal_form=None
            )
            self._removals[change.change] = held.size
            size += held.size
            self.send(self._membership.access_point(key), [change])

    def send(self, access_point: Peer, changes: list[SubscriptionChange]) -> None:
        """Send changes to the matchers, ordered after earlier publications.

        They are deferred while they wait at the output gate, and during a recovery.
        """
        if self._gated:
            gated = [self.in_flight[one.change] for one in changes if one.change in self._gated]
            changes = [one for one in changes if one.change not in self._gated]
            for pending in gated:
                self._journal.when(pending.journal_batch, partial(self._release, pending))
            if not changes:
                return
        if self._membership.recovering:
            self._unsent.append((access_point, changes))
            return
        self._forwarder.change(access_point, changes)

    def _release(self, pending: PendingChange) -> None:
        if pending.message.change in self._gated:  # else a recovery has sent it
            self._gated_bytes -= self._gated.pop(pending.message.change)
            key = client_key(self._membership.slot, pending.session)
            self.send(self._membership.access_point(key), [pending.message])

    # Recovery -----------------------------------------------------------------------------------------------------

    def abandon_replay(self) -> None:
        self.replay = None

    def rebuild(self, view: View, matchers: set[int], *, everything: bool) -> None:
        """Start resending subscriptions to the matchers during a recovery.

        This resends the unconfirmed changes, and the subscriptions that the restarted `matchers` must hold. With
        `everything`, it resends all subscriptions.
        """
        for slot in view.access_points:
            self._out.append(Send(Peer(ACCESS_POINT, slot), Renew(view.epoch)))
        self._unsent, self._gated, self._gated_bytes = [], {}, 0
        self.replay = ChangeReplay(self._to_rebuild(view, matchers, everything, list(self.in_flight.values())))
        self.send_again()

    def _to_rebuild(
        self, view: View, matchers: set[int], everything: bool, changes: list[PendingChange]
    ) -> Iterator[tuple[Peer, SubscriptionChange]]:
        """Yield (access point, change) for each change that the recovery must resend."""
        for change in changes:
            number = change.message.change
            if number in self.in_flight and number not in self._confirmed_early and not self._superseded(change):
                key = client_key(self._membership.slot, change.session)
                yield Peer(ACCESS_POINT, access_point_of(view, key)), change.message
        if not matchers and not everything:
            return
        for session in list(self._table.sessions.values()):
            for held in list(session.subscriptions.held.values()):
                if everything or not matchers.isdisjoint(view.holders(held.subscription)):
                    yield session.access_point, held

    def _superseded(self, change: PendingChange) -> bool:
        """Return whether a newer change of the same subscription exists, so that this one must not be applied."""
        session = self._table.sessions.get(change.session)
        number = change.message.subscription & SUBSCRIPTION_MASK
        held = None if session is None else session.subscriptions.held.get(number)
        if change.message.normal_form is None:
            return held is not None  # a removal is superseded if the subscription was opened again
        return held is not change.message

    def send_again(self) -> None:
        """Resend the recovery's next batch of changes, unless too many are unconfirmed."""
        if self.replay is None:
            return
        for access_point, changes in self.replay.step().items():
            self._out.append(Send(access_point, ChangeSubscriptions(changes)))
        if self.replay.can_send:
            self._out.append(Again())
        self.report_if_rebuilt()

    def report_if_rebuilt(self) -> None:
        """Report to the coordinator (Rebuilt message) once the matchers have confirmed all resent changes."""
        if self.replay is not None and self.replay.done:
            assert self._membership.view is not None, "rebuilt without a view"
            self.replay = None
            self._out.append(Send(COORDINATOR_PEER, Rebuilt(self._membership.view.epoch)))

    def outdated(self) -> list[int]:
        """Return the numbers of the in-flight changes that newer changes have superseded."""
        return [number for number, change in self.in_flight.items() if self._superseded(change)]

    def send_unsent(self) -> None:
        """Send the changes that were made during a recovery, now that it is over."""
        unsent, self._unsent = self._unsent, []
        for access_point, changes in unsent:
            self.send(access_point, changes)
        self.send_removals()
