"""Carries notices about logins and wills (`LoginNotice`) to all connection points, without the coordinator.

A *posted* notice stands until it is withdrawn: a connection point that joins or replaces another gets it too. This
connection point handles its own notices at once, so with a single one nothing waits. Others get one batch per round.
"""

from collections import defaultdict
from collections.abc import Callable
from itertools import count
from typing import NamedTuple

from cluster.connection_point.channel import PeerChannel
from cluster.connection_point.state.membership import Membership
from cluster.messages.ids import first_number
from cluster.messages.sessions import LoginNotice, LoginNotices


class _Posted(NamedTuple):
    notice: LoginNotice
    unanswered: set[int]  # slots
    answered: Callable[[bool], None]


class NoticeBoard:
    """Sends this connection point's notices and answers, and collects the answers of the others."""

    def __init__(self, incarnation: int, membership: Membership, channel: PeerChannel) -> None:
        self._membership = membership
        self.slot = membership.slot
        self._channel = channel
        self.numbers = count(first_number(incarnation) + 1)
        self.handle: Callable[[int, list[LoginNotice]], None] = lambda slot, notices: None
        """Receives the notices of a connection point, which may be this one."""
        self.posted: dict[int, _Posted] = {}
        self.unsent: defaultdict[int, list[LoginNotice]] = defaultdict(list)
        self._others: list[int] = []
        channel.on_restart.append(self._inform)

    def post(self, notice: LoginNotice, answered: Callable[[bool], None]) -> None:
        """Send a notice that replaces any with its number.

        Args:
            answered: Called once: with True at the first answer `returned`, or with False when all are `clear`.
        """
        self.posted[notice.number] = _Posted(notice, {self._membership.slot, *self._others}, answered)
        self.broadcast(notice)

    def withdraw(self, number: int) -> None:
        if self.posted.pop(number, None) is not None:
            self.broadcast(LoginNotice("withdrawn", number))

    def broadcast(self, notice: LoginNotice) -> None:
        """Send a notice once, to the connection points that run now."""
        for slot in self._others:
            self.unsent[slot].append(notice)
        self.handle(self._membership.slot, [notice])

    def answer(self, slot: int, number: int, *, has_returned: bool = False) -> None:
        if slot == self._membership.slot:
            self._answered(slot, number, has_returned=has_returned)
        else:
            self.unsent[slot].append(LoginNotice("returned" if has_returned else "clear", number))

    def received(self, slot: int, message: LoginNotices) -> None:
        for notice in message.notices:
            if notice.word in ("clear", "returned"):
                self._answered(slot, notice.number, has_returned=notice.word == "returned")
        self.handle(slot, message.notices)

    def _answered(self, slot: int, number: int, *, has_returned: bool = False) -> None:
        posted = self.posted.get(number)
        if posted is not None and posted.unanswered:
            posted.unanswered.difference_update(list(posted.unanswered) if has_returned else [slot])
            if not posted.unanswered:
                posted.answered(has_returned)

    def view_changed(self) -> None:
        """Inform the connection points that have joined, and stop waiting for those that have left."""
        former, self._others = self._others, self._membership.others
        for slot in sorted({*self._others}.difference(former)):
            self._inform(slot)
        for slot in sorted({*former}.difference(self._others)):
            for number in list(self.posted):
                self._answered(slot, number)

    def _inform(self, slot: int) -> None:
        self.unsent.pop(slot, None)
        for posted in self.posted.values() if slot in self._others else ():
            self.unsent[slot].append(posted.notice)
            if posted.unanswered:
                posted.unanswered.add(slot)

    def flush(self) -> None:
        for slot in sorted(self.unsent):
            self._channel.send(slot, LoginNotices(self.unsent.pop(slot)))
