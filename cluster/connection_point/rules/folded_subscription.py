"""The data of one subscription with a rule: its fold, and the readings that the fold cannot take yet."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import Any

import msgspec

from cluster.connection_point.records import Session
from cluster.connection_point.rules.session_rules import Sequences
from cluster.folding.fold import Fold
from cluster.folding.keys import Key
from cluster.folding.query import Query
from cluster.folding.records import FoldRecorder
from cluster.folding.rows import Arrival, FoldBudget, size_of

Taken = deque[tuple[int, int, str, int, int, Key | None]]
"""What folds have taken: client, subscription, publisher, sequence, when it was taken in, and the key of its row."""


class Backlog:
    """Readings that wait for a fold, in the order in which they came.

    first:   the place of the oldest one; places count all readings that ever waited here.
    dropped: of each publisher the last reading that was removed for lack of room.
    """

    __slots__ = ("_budget", "dropped", "first", "readings")

    def __init__(self, budget: FoldBudget) -> None:
        self._budget = budget
        self.readings: deque[Arrival] = deque()
        self.first = 0
        self.dropped: Sequences = {}

    @property
    def has_room(self) -> bool:
        """Whether the readings of this client, and of all clients, are within their bytes."""
        return self._budget.has_room

    def add(self, arrival: Arrival) -> None:
        """Put a reading behind the others."""
        self.readings.append(arrival)
        self._budget.add(0, size_of(arrival))

    def trim(self) -> None:
        """Remove the oldest readings until there is room."""
        while self.readings and not self.has_room:
            oldest = self._pop()
            self.dropped[oldest.publisher, oldest.instance] = oldest.sequence

    def take(self) -> list[Arrival]:
        """Remove all readings and return them."""
        return [self._pop() for _ in range(len(self.readings))]

    def _pop(self) -> Arrival:
        arrival = self.readings.popleft()
        self.first += 1
        self._budget.add(0, -size_of(arrival))
        return arrival


class FoldStatus(msgspec.Struct, array_like=True):
    """What is saved of a subscription besides its fold and the readings of its backlog.

    failure, awaits_valid: as in FoldedSubscription. dropped: as in Backlog. live_from: as in Initial.
    """

    failure: dict[str, Any] | None = None
    awaits_valid: bool = False
    dropped: Sequences = {}
    live_from: Sequences = {}


class MovedFold(msgspec.Struct, array_like=True):
    """A subscription's state for another connection point. fold: from `Fold.encoded`; empty if it has ended."""

    status: FoldStatus
    fold: bytes
    backlog: list[Arrival]


@dataclass(slots=True, eq=False)
class FoldedSubscription:
    """A subscription with a rule.

    filter:       what stands before `then`. query: the rule; None for one from disk that this release cannot read.
    fold:         None when the subscription is closed, or has ended with `failure`, the payload of `ended`.
    awaits_valid: the fold is given what is valid first; live readings go to the backlog.
    awaits_state: its state is still at the connection point that the session leaves; readings go to the backlog.
    due_us:       the earliest time for which `Folds` has it in its heap.
    recorder, saved_status, saved_places: for `fold_store.py`: what is on disk of the fold, the status and the backlog.
    """

    session: Session
    number: int
    filter: str
    query: Query | None
    fold: Fold | None
    backlog: Backlog
    taken: Taken
    failure: dict[str, Any] | None = None
    awaits_valid: bool = False
    awaits_state: bool = False
    due_us: int | None = None
    recorder: FoldRecorder | None = None
    saved_status: bytes = b""
    saved_places: range = range(0)

    def status(self) -> FoldStatus:
        """Return what is saved besides the fold and the backlog's readings."""
        initial = self.session.subscriptions.serving.get(self.number)
        live_from = {} if initial is None else initial.live_from
        return FoldStatus(self.failure, self.awaits_valid, self.backlog.dropped, live_from)

    def resume(self, status: FoldStatus) -> None:
        """Take up the status from disk or from another connection point."""
        self.awaits_valid, self.backlog.dropped = status.awaits_valid, status.dropped
        initial = self.session.subscriptions.serving.get(self.number)
        if initial is not None:
            for origin, sequence in status.live_from.items():
                initial.came_live(origin, sequence)
        if status.failure is not None:
            self.end(status.failure)

    def moved(self) -> MovedFold:
        """Return everything, for another connection point."""
        return MovedFold(self.status(), b"" if self.fold is None else self.fold.encoded(), list(self.backlog.readings))

    def end(self, failure: dict[str, Any] | None = None) -> None:
        """Take no more readings, and give the memory back."""
        if self.fold is not None:
            self.fold.close()
        self.backlog.take()
        self.fold = self.recorder = None
        self.failure = failure

    def note(self, arrival: Arrival, key: Key | None) -> None:
        """Remember that the fold has taken a reading, for `explain`. key: its row."""
        self.taken.append((self.session.key, self.number, arrival.publisher, arrival.sequence, arrival.time_us, key))

    def explain(self, publisher: str, sequence: int, now_us: int) -> tuple[int, str] | None:
        """Return when a reading that the fold has taken was published, and how its row stands; None if that is not
        remembered."""
        for client, number, name, its_sequence, time_us, key in reversed(self.taken):
            if (client, number, name, its_sequence) == (self.session.key, self.number, publisher, sequence):
                return time_us, "it has ended" if self.fold is None else self.fold.describe(key, now_us)
        return None
