"""Ends subscriptions whose `lifetime` is over.

The client receives an "ended" result with the code "expired" after the subscription's last notification. The
subscription then matches nothing, but stays open until the client closes it, so that an offline durable client still
receives what was queued. A durable session stores the start of the lifetime in the subscription's text.
"""

import math
from dataclasses import dataclass
from heapq import heapify, heappop, heappush
from itertools import count

from cluster.connection_point.state.records import Session
from cluster.rules.subscription import read_lifetime, with_start

HEAP_SLACK = 64
"""The heap is rebuilt, to drop the entries of closed subscriptions, when it exceeds 2 * lifetimes + this number."""
RETRY_US = 100_000  # the wait before a deferred expiry is tried again


@dataclass(slots=True, eq=False)
class Lifetime:
    session: Session
    number: int
    length_us: int
    start_us: int
    is_over: bool = False

    @property
    def end_us(self) -> int:
        return self.start_us + self.length_us


class Lifetimes:
    """The lifetimes of a connection point's subscriptions."""

    def __init__(self) -> None:
        self._by_session: dict[int, dict[int, Lifetime]] = {}  # by session key, then by subscription number
        self._count = 0
        self._heap: list[tuple[int, int, Lifetime]] = []  # (due time, tie-breaker, lifetime)
        self._order = count()

    def open(self, session: Session, number: int, text: str, now_us: int) -> str:
        """Set or remove a subscription's lifetime according to its text. Return the text that a session must store.

        An update that does not change the length of a running lifetime does not restart it.
        """
        former = self._get(session, number)
        length_us, start_us = read_lifetime(text)
        self.close(session, number)
        if length_us is None:
            return text
        if start_us is None:
            continues = former is not None and former.length_us == length_us and not former.is_over
            start_us = former.start_us if former is not None and continues else now_us
            text = with_start(text, start_us)
        lifetime = self._by_session.setdefault(session.key, {})[number] = Lifetime(session, number, length_us, start_us)
        self._count += 1
        self._schedule(lifetime, lifetime.end_us)
        return text

    def continued(self, session: Session, number: int, text: str) -> str:
        """Return the text with which a subscription keeps its lifetime elsewhere, or "" if that is over."""
        lifetime = self._get(session, number)
        if lifetime is None:
            return text
        if lifetime.is_over:
            return ""
        return text if read_lifetime(text)[1] else with_start(text, lifetime.start_us)

    def has_expired(self, session: Session, number: int) -> bool:
        lifetime = self._get(session, number)
        return lifetime is not None and lifetime.is_over

    def close(self, session: Session, number: int) -> None:
        if self._get(session, number) is not None:
            del self._by_session[session.key][number]
            self._count -= 1

    def forget(self, session: Session) -> None:
        self._count -= len(self._by_session.pop(session.key, ()))
        self._compact()

    def next_expiry_us(self) -> float:
        return self._heap[0][0] if self._heap else math.inf

    def take_due(self, now_us: int) -> list[Lifetime]:
        """Return the subscription lifetimes that have expired since the last call.

        Expiry is deferred while a session is migrating or being restored.
        """
        due = []
        while self._heap and self._heap[0][0] <= now_us:
            lifetime = heappop(self._heap)[2]
            session = lifetime.session
            if not self._is_current(lifetime):
                continue
            if session.residence.is_in_transit or lifetime.number not in session.subscriptions.held:
                self._schedule(lifetime, now_us + RETRY_US)
            else:
                lifetime.is_over = True
                due.append(lifetime)
        return due

    def _get(self, session: Session, number: int) -> Lifetime | None:
        return self._by_session.get(session.key, {}).get(number)

    def _is_current(self, lifetime: Lifetime) -> bool:
        return self._get(lifetime.session, lifetime.number) is lifetime

    def _schedule(self, lifetime: Lifetime, due_us: int) -> None:
        heappush(self._heap, (due_us, next(self._order), lifetime))
        self._compact()

    def _compact(self) -> None:
        if len(self._heap) > 2 * self._count + HEAP_SLACK:
            self._heap = [one for one in self._heap if self._is_current(one[2])]
            heapify(self._heap)
