"""Changes of subscriptions on their way to the matchers: each has a number, and is kept until the matchers confirm it.

When a client leaves, its subscriptions are removed a little at a time: ten clients with ten thousand subscriptions each
may leave at once, and the matchers are not to do nothing else for a second.

A recovery sends changes again, a little at a time (`ChangeReplay`): those that are not confirmed, and the subscriptions
that a new matcher lacks. The subscriptions of clients that leave meanwhile are removed after it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from cluster.connection_point.delivery.shared_groups import group_member
from cluster.connection_point.publishing.forwarder import Forwarder
from cluster.connection_point.records import PendingChange, Session
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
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

CHANGES_UNDERWAY = 1024
CHANGE_BYTES_UNDERWAY = 128 << 10
"""Changes, and bytes of the normal forms that they add or remove, that may await the matchers' answer; one change may
go over it. A matcher takes about 4 ms to add 100 kB and 3 ms to remove them, and publications wait meanwhile."""
REMOVALS_UNDERWAY = 500
REMOVAL_BYTES_UNDERWAY = 64 << 10
"""Limits for unconfirmed removals of subscriptions whose clients have left: their number, and the bytes of their normal
forms. They leave room for requests of connected clients. A matcher takes some five milliseconds for so many."""
REPLAYED_AT_ONCE = 500
"""Changes that a recovery sends again in one go; a matcher takes some ten milliseconds for them."""
REPLAYED_UNDERWAY = 4000
REPLAYED_BYTES_UNDERWAY = 1 << 20
"""Changes that were sent again and may await their answer, and the bytes of their normal forms. A new matcher that got
seconds of work at once would send no heartbeat, and be taken for dead."""


class ChangeReplay:
    """What is sent to the matchers again in a recovery, a little at a time, and what of it is not answered.

    changes: each with the access point that it goes by. A change is taken from the iterator only when it is sent.
    """

    def __init__(self, changes: Iterator[tuple[Peer, SubscriptionChange]]) -> None:
        self._changes: Iterator[tuple[Peer, SubscriptionChange]] | None = changes
        self._unanswered: dict[int, int] = {}  # change -> bytes of its normal form
        self._bytes = 0

    @property
    def done(self) -> bool:
        """Whether everything is sent and answered."""
        return self._changes is None and not self._unanswered

    @property
    def more(self) -> bool:
        """Whether something could be sent at once."""
        has_room = len(self._unanswered) < REPLAYED_UNDERWAY and self._bytes < REPLAYED_BYTES_UNDERWAY
        return self._changes is not None and has_room

    def answered(self, change: int) -> None:
        """Take note that the matchers have confirmed this change."""
        self._bytes -= self._unanswered.pop(change, 0)

    def step(self) -> dict[Peer, list[SubscriptionChange]]:
        """Return what is to be sent now, by access point."""
        chosen: dict[Peer, list[SubscriptionChange]] = {}
        for _ in range(min(REPLAYED_AT_ONCE, REPLAYED_UNDERWAY - len(self._unanswered))):
            if self._bytes >= REPLAYED_BYTES_UNDERWAY:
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


class Changes:
    """All changes that are underway.

    underway:   by number, the changes that the matchers have not confirmed; `_bytes` of normal forms in all.
    _order:     by subscription, the numbers of its changes underway, ascending.
    _early:     confirmed changes that wait for an older one of their subscription, so that the client hears of both in
                order.
    replay:     what a recovery sends again, until all of it is confirmed.
    _left:      the keys of sessions that have ended, each with the subscriptions still to be removed, at least one.
    _removals:  by number, such removals that are not confirmed, with the bytes that each removes.
    _unsent:    changes made during a recovery, which are sent after it.
    """

    def __init__(
        self, membership: Membership, table: ClientTable, out: Output, incarnation: int, forwarder: Forwarder
    ) -> None:
        self._membership = membership
        self._table = table
        self._out = out
        self._forwarder = forwarder
        self._next = first_number(incarnation)
        self.underway: dict[int, PendingChange] = {}
        self._order: dict[int, deque[int]] = {}
        self._early: set[int] = set()
        self._bytes = 0
        self._left: deque[tuple[ClientKey, deque[SubscriptionChange]]] = deque()
        self._removals: dict[int, int] = {}
        self._unsent: list[tuple[Peer, list[SubscriptionChange]]] = []
        self.replay: ChangeReplay | None = None

    @property
    def full(self) -> bool:
        """Whether clients' requests have to wait until some changes are confirmed."""
        return len(self.underway) >= CHANGES_UNDERWAY or self._bytes >= CHANGE_BYTES_UNDERWAY

    @property
    def settled(self) -> bool:
        """Whether the matchers have confirmed everything, removals for clients that have left included."""
        return not self.underway and not self._left

    def number(self) -> int:
        """Return the number of the next change; above those of any incarnation before."""
        self._next += 1
        return self._next

    def note(
        self, session: int, request: int | None, closed: int | None, subscription: int, normal_form: bytes | None
    ) -> SubscriptionChange:
        """Return a change under a new number, which is underway from here. closed: the subscription's, if it ends."""
        owner = self._table.sessions.get(session)
        member = None if owner is None or normal_form is None else group_member(owner, subscription & SUBSCRIPTION_MASK)
        change = SubscriptionChange(self.number(), subscription, normal_form, member)
        former = None if owner is None else owner.subscriptions.held.get(subscription & SUBSCRIPTION_MASK)
        size = change.size + (0 if former is None else former.size)
        self.underway[change.change] = PendingChange(session, request, closed, size, change)
        self._order.setdefault(subscription, deque()).append(change.change)
        self._bytes += size
        if owner is not None and owner.durable is not None:
            owner.subscriptions.unanswered += 1
        return change

    def renew(self, session: Session, number: int, normal_form: bytes) -> int:
        """Give an open subscription this normal form, unless it has it; return the number of the change that set it."""
        change = session.subscriptions.held[number]
        if normal_form != change.normal_form:
            change = self.note(session.key & SESSION_MASK, None, None, change.subscription, normal_form)
            session.subscriptions.held[number] = change
            session.queue.save_normal_form(number, normal_form)
            self.send(session.access_point, [change])
        return change.change

    def answered(self, numbers: list[int]) -> list[PendingChange]:
        """Take note that the matchers have answered; return the changes that are through with it.

        By another access point, or in a recovery, a change may be answered before an older one of its subscription.
        """
        answered = []
        for number in numbers:
            if self.replay is not None:
                self.replay.answered(number)
            self._removals.pop(number, None)
            change = self.underway.get(number)
            if change is None:
                continue  # answered before, and sent again in a recovery
            self._early.add(number)
            order = self._order[change.message.subscription]
            while order and order[0] in self._early:
                self._early.discard(order[0])
                answered.append(self.underway.pop(order.popleft()))
                self._bytes -= answered[-1].size
            if not order:
                del self._order[change.message.subscription]
        return answered

    def tell_groups(self, session: Session) -> None:
        """Tell the matchers that a durable session with shared subscriptions has got or lost its connection."""
        subscriptions = session.subscriptions
        for number, held in subscriptions.held.items() if subscriptions.shared_any else ():
            if held.member != group_member(session, number):
                change = self.note(session.key & SESSION_MASK, None, None, held.subscription, held.normal_form)
                subscriptions.held[number] = change
                self.send(session.access_point, [change])

    def close_all(self, session: Session) -> None:
        """Have the matchers remove all subscriptions of a session that has ended; no client waits for that."""
        if held := session.subscriptions.held:
            self._left.append((session.key, deque(held[number] for number in sorted(held))))
            self.remove_left()

    def remove_left(self) -> None:
        """Remove some more subscriptions of sessions that have ended, as far as earlier removals are confirmed."""
        if self._membership.recovering or not self._left:
            return
        assert self._membership.view is not None, "a session before a view"
        size = sum(self._removals.values())
        while self._left and len(self._removals) < REMOVALS_UNDERWAY and size < REMOVAL_BYTES_UNDERWAY:
            key, subscriptions = self._left[0]
            held = subscriptions.popleft()
            if not subscriptions:
                self._left.popleft()  # with its last change, not later: the last answer is to find nothing left
            change = self.note(key & SESSION_MASK, None, None, held.subscription, None)
            self._removals[change.change] = held.size
            size += held.size
            self.send(Peer(ACCESS_POINT, access_point_of(self._membership.view, key)), [change])

    def send(self, access_point: Peer, changes: list[SubscriptionChange]) -> None:
        """Send changes to the matchers, behind what was published before; during a recovery, after it."""
        if self._membership.recovering:
            self._unsent.append((access_point, changes))
            return
        self._forwarder.change(access_point, changes)

    # Recovery -----------------------------------------------------------------------------------------------------

    def void(self) -> None:
        """Take note that a recovery begins, and give up what an earlier one was still to send."""
        self.replay = None

    def rebuild(self, view: View, matchers: set[int], *, everything: bool) -> None:
        """Send the subscriptions again that these new matchers lack, or all, and the changes that are not answered."""
        for slot in view.access_points:
            self._out.append(Send(Peer(ACCESS_POINT, slot), Renew(view.epoch)))
        self._unsent = []
        self.replay = ChangeReplay(self._to_rebuild(view, matchers, everything, list(self.underway.values())))
        self.send_again()

    def _to_rebuild(
        self, view: View, matchers: set[int], everything: bool, changes: list[PendingChange]
    ) -> Iterator[tuple[Peer, SubscriptionChange]]:
        """Yield what is to be sent again, each with the access point that it goes by."""
        for change in changes:
            number = change.message.change
            if number in self.underway and number not in self._early and not self._superseded(change):
                key = client_key(self._membership.slot, change.session)
                yield Peer(ACCESS_POINT, access_point_of(view, key)), change.message
        if not matchers and not everything:
            return
        for session in list(self._table.sessions.values()):
            for held in list(session.subscriptions.held.values()):
                if everything or not matchers.isdisjoint(view.holders(held.subscription)):
                    yield session.access_point, held

    def _superseded(self, change: PendingChange) -> bool:
        """Tell whether there is a newer change of the same subscription: nobody may apply this one any more."""
        session = self._table.sessions.get(change.session)
        number = change.message.subscription & SUBSCRIPTION_MASK
        held = None if session is None else session.subscriptions.held.get(number)
        if change.message.normal_form is None:
            return held is not None
        return held is not change.message

    def send_again(self) -> None:
        """Go on sending again, as far as answers are not too many behind."""
        if self.replay is None:
            return
        for access_point, changes in self.replay.step().items():
            self._out.append(Send(access_point, ChangeSubscriptions(changes)))
        if self.replay.more:
            self._out.append(Again())
        self.see_rebuilt()

    def see_rebuilt(self) -> None:
        """Tell the coordinator if everything was sent again and is confirmed."""
        if self.replay is not None and self.replay.done:
            assert self._membership.view is not None, "rebuilt without a view"
            self.replay = None
            self._out.append(Send(COORDINATOR_PEER, Rebuilt(self._membership.view.epoch)))

    def outdated(self) -> list[int]:
        """Return the changes that nobody may apply any more."""
        return [number for number, change in self.underway.items() if self._superseded(change)]

    def send_unsent(self) -> None:
        """Send the changes that were made during a recovery, now that it is over."""
        unsent, self._unsent = self._unsent, []
        for access_point, changes in unsent:
            self.send(access_point, changes)
        self.remove_left()
