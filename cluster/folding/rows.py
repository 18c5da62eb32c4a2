"""What a fold is given, what it keeps for each key, and what it tells.

A row is data that msgpack writes as it is. Its first element says which rule it belongs to, and in which format: a
change of what a row holds gets a new number. Timers are fields of the row, nothing else.
"""

from __future__ import annotations

from typing import Any

import msgspec

from cluster.errors import RefusedError
from cluster.folding.keys import Key
from cluster.folding.windows import NEVER


class Arrival(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A publication that has come; publisher, instance and sequence name it. time_us: since 1970, when it was taken
    in."""

    publisher: str
    instance: int
    sequence: int
    time_us: int
    payload: bytes


class Told(msgspec.Struct, gc=False):
    """Something that a fold tells its subscriber.

    what:     entered, left, silent, back, reading, urgent, report or full.
    at_us:    when it became true. since_us: since when what has begun, or ended, was so; else 0.
    arrival:  the reading that it is about; None of a key of which nothing came, and for a report.
    key:      whom it is about; None where the rule keeps no keys.
    number:   1, 2, 3 ... of this fold.
    rank:     its place in a `top`, from 1; else 0. values: what a report says.
    late:     the reading came after the fold's clock had passed its time.
    """

    what: str
    at_us: int
    arrival: Arrival | None = None
    key: Key | None = None
    number: int = 0
    since_us: int = 0
    rank: int = 0
    values: dict[str, Any] | None = None
    late: bool = False


class FoldRow(msgspec.Struct, array_like=True):
    """What all rows have.

    time_us: what came or was due last; time never goes back in a row. due_us: when the clock has something to do.
    size:    about how many bytes it takes.
    """

    time_us: int = 0
    due_us: int = NEVER
    size: int = 0


ROW_SIZE = 200
ARRIVAL_SIZE = 160
"""About how many bytes a row, and a reading besides its payload, take in memory."""


def size_of(arrival: Arrival | None) -> int:
    """Return about how many bytes a reading takes in memory."""
    return 0 if arrival is None else ARRIVAL_SIZE + len(arrival.payload)


class FoldLimits(msgspec.Struct, frozen=True):
    """How much one fold may keep.

    keys: rows. parts: candidates of a `top`, values of a window, readings held by `every`. forget_us: a key of which
    nothing came for so long is forgotten, unless its condition holds or it is expected.
    """

    keys: int = 10_000
    parts: int = 10_000
    forget_us: int = 7 * 86_400 * 1_000_000


class FoldBudget:
    """What several folds may keep together, of one client or one connection point.

    keys, size: how many rows there are, and about how many bytes they take.
    """

    def __init__(self, keys_most: int, size_most: int, wider: FoldBudget | None = None) -> None:
        """wider: a budget that this one is a part of."""
        self.keys = self.size = 0
        self._keys_most, self._size_most, self._wider = keys_most, size_most, wider

    def add(self, keys: int, size: int) -> None:
        """Note rows that were added or, below 0, removed, and what they take."""
        self.keys += keys
        self.size += size
        if self._wider is not None:
            self._wider.add(keys, size)

    @property
    def has_room(self) -> bool:
        """Whether one more key may be taken."""
        if self.keys >= self._keys_most or self.size >= self._size_most:
            return False
        return self._wider is None or self._wider.has_room


def seconds_text(microseconds: int) -> str:
    """Return a time for people, in seconds."""
    return f"{max(microseconds, 0) / 1_000_000:,.1f} s"


def overflow(what: str, most: int) -> RefusedError:
    """Return the error for a fold whose answer would be wrong from here on."""
    return RefusedError(
        f"more than {most} {what}: make the time shorter, or the filter narrower", code="fold", limit=most
    )


class Rule:
    """One of the seven rules: what a row of it does with what comes and with what is due.

    by_clock: only the fold's clock makes something due, not a reading's own time; and readings keep theirs.
    pause:    begin and end of the last time in which no reading could come.
    """

    by_clock = False
    pause = (0, 0)

    def set_pause(self, pause: tuple[int, int]) -> None:
        """Note the last time in which no reading could come."""
        self.pause = pause

    def deadline(self, at_us: int, length_us: int) -> int:
        """Return when a wait that begins at this time is over; the pause does not count."""
        begin_us, end_us = self.pause
        if at_us >= end_us or not length_us:
            return at_us + length_us
        return at_us + length_us + end_us - max(at_us, begin_us)

    def postpone(self, row: Any, by_us: int) -> bool:
        """Move the row's deadlines for silence, `lasting` and `ended_for`; tell whether it has any."""
        return False

    def new(self, at_us: int) -> Any:
        """Return the row of a new key."""
        raise NotImplementedError

    def expect(self, row: Any) -> None:
        """Note that the row's key is expected, though nothing was heard of it."""
        raise NotImplementedError

    def take(self, row: Any, arrival: Arrival, attributes: dict[str, Any], at_us: int) -> list[Told]:
        """Take a reading. What was due by then has been done."""
        raise NotImplementedError

    def fire(self, row: Any, at_us: int) -> list[Told]:
        """Do what is due at this moment, which is `row.due_us`, and set the next one."""
        raise NotImplementedError

    def is_empty(self, row: Any) -> bool:
        """Tell whether a new row would do as well."""
        raise NotImplementedError

    def forgettable(self, row: Any) -> bool:
        """Tell whether the row may be removed when nothing has come for long."""
        return True

    def size(self, row: Any) -> int:
        """Return about how many bytes the row takes."""
        raise NotImplementedError

    def describe(self, row: Any, now_us: int) -> str:
        """Say how the row stands, for somebody who asks why nothing was told."""
        raise NotImplementedError

    def current(self, row: Any) -> list[Told]:
        """Return what holds now, as it was told."""
        return []
