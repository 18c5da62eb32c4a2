"""Finds the sources that a filter may want, and the filters that may want a source, without testing each pair exactly.

Each conjunction becomes a box, with a range of numbers for each attribute. Strings are mapped to their checksums, so
lists of strings have ranges too. Whatever a range cannot express is left out, so a search returns a superset of the
overlapping boxes. Each attribute has its own columns, which numpy compares with the range of the query.
"""

import math
from array import array
from typing import NamedTuple
from zlib import crc32

import numpy as np

from cluster.interest.announcement import Announcement
from cluster.language.covering import by_attribute
from cluster.language.holds import holds
from cluster.language.inputs import without_terms
from cluster.language.normal import AnyAtom, Conjunction, Interval, OneOf

_UNBOUNDED = (-math.inf, math.inf)
_EXCLUDED = -(1 << 20)
"""A score so low that its row never matches. Unused rows have it, and each non-overlapping range adds it."""


class Box(NamedTuple):
    """Ranges by attribute. Two boxes overlap if their common ranges do, and neither lacks a needed attribute."""

    ranges: dict[str, tuple[float, float]]
    needed: int
    """How many of these attributes the other box must have, unless it is open: all for a filter, none for a source."""
    is_open: bool  # whether it allows any value for the attributes that are not in `ranges`


def filter_box(conjunction: Conjunction) -> Box:
    """Return the box of the attributes that one `or` branch of a filter requires."""
    tests = by_attribute(without_terms(conjunction)).items()
    ranges = {name: _range(atoms[0]) for name, atoms in tests if not holds(atoms[0], {})}
    return Box(ranges, needed=len(ranges), is_open=True)


def source_box(announcement: Announcement) -> Box:
    """Return a box around all readings of an announcement."""
    drafts = list(map(by_attribute, announcement.form))
    ranges = {}
    for name in announcement.names:
        each = [_range(draft[name][0]) if name in draft else _UNBOUNDED for draft in drafts]
        ranges[name] = min(low for low, _ in each), max(high for _, high in each)
    return Box(ranges, needed=0, is_open=announcement.is_open)


def _range(atom: AnyAtom) -> tuple[float, float]:
    # Rounding to float keeps the order, and the ranges are closed, so no overlap is lost.
    if type(atom) is Interval:
        return -math.inf if atom.low is None else float(atom.low), math.inf if atom.high is None else float(atom.high)
    if type(atom) is OneOf and not atom.negated:
        points = [float(crc32(value.encode()) if isinstance(value, str) else value) for value in atom.values]
        return min(points), max(points)
    return _UNBOUNDED


class _Column:
    """The ranges of one attribute, in no particular order."""

    __slots__ = ("highs", "lows", "places", "rows")

    def __init__(self) -> None:
        self.rows, self.lows, self.highs = array("i"), array("d"), array("d")
        self.places: dict[int, int] = {}
        """The index of each row in the arrays."""


class Boxes[T]:
    """A set of boxes, each with an item. Adding or removing a box takes constant time, and a search linear time."""

    def __init__(self) -> None:
        self._columns: dict[str, _Column] = {}
        self._entries: dict[int, tuple[T, tuple[str, ...]]] = {}  # by row, the item and its box's attributes
        self._free: list[int] = []  # the unused rows
        # By row: the initial score (0, or _EXCLUDED if unused), `Box.needed` and `Box.is_open`.
        self._scores, self._needed, self._open = array("i"), array("i"), array("b")

    def add(self, box: Box, item: T) -> int:
        """Add a box, and return its row for `remove`."""
        if not self._free:
            self._free.append(len(self._scores))
            for values in (self._scores, self._needed, self._open):
                values.append(0)
        row = self._free.pop()
        self._entries[row] = item, tuple(box.ranges)
        self._scores[row], self._needed[row], self._open[row] = 0, box.needed, box.is_open
        for name, (low, high) in box.ranges.items():
            column = self._columns.get(name) or self._columns.setdefault(name, _Column())
            column.places[row] = len(column.rows)
            column.rows.append(row)
            column.lows.append(low)
            column.highs.append(high)
        return row

    def remove(self, row: int) -> None:
        self._scores[row] = _EXCLUDED
        self._free.append(row)
        for name in self._entries.pop(row)[1]:
            column = self._columns[name]
            gap = column.places.pop(row)
            last_row, low, high = column.rows.pop(), column.lows.pop(), column.highs.pop()
            if last_row != row:  # fill the gap with the last entry
                column.rows[gap], column.lows[gap], column.highs[gap] = last_row, low, high
                column.places[last_row] = gap
            elif not column.rows:
                del self._columns[name]

    def search(self, box: Box) -> list[int]:
        """Return the rows of the boxes that overlap this one."""
        if not self._entries:
            return []
        # A row scores 1 for each attribute on which it overlaps the query, and must reach the needed number.
        scores = np.array(self._scores, np.int64)
        for name, (low, high) in box.ranges.items():
            if (column := self._columns.get(name)) is not None:
                overlaps = (np.frombuffer(column.lows) <= high) & (np.frombuffer(column.highs) >= low)
                scores[np.frombuffer(column.rows, np.int32)] += np.where(overlaps, 1, _EXCLUDED)
        needed = np.where(np.frombuffer(self._open, np.bool_), 0, box.needed)
        if not box.is_open:
            needed = np.maximum(needed, np.frombuffer(self._needed, np.int32))
        rows: list[int] = np.flatnonzero(scores >= needed).tolist()
        return rows

    def get(self, row: int) -> T | None:
        """Return the item in a row, or None if the row is free. A row is reused after `remove`."""
        entry = self._entries.get(row)
        return None if entry is None else entry[0]

    @property
    def search_us(self) -> int:
        """An estimate of the CPU time of one search, in microseconds."""
        return 40 + len(self._scores) // 40
