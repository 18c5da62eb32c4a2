"""The record that an exit point writes to the matched output for each released batch."""

from __future__ import annotations

import msgspec


class MatcherHits(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One matcher's matches in a batch, in the columns of the Result message."""

    matched: bytes
    notifications: bytes
    clients: bytes
    matches: bytes
    numbers: bytes
    lengths: bytes
    payload: bytes


class MatchedRun(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A run of consecutive publications from one publisher, as stored in the matched output. See Run."""

    publisher: str
    instance: int
    first_sequence: int
    count: int
    skipped: int
    """The number of leading publications that were released earlier and have no rows in this record."""
    time_us: int
    published_us: int
    since: int = 0
    """The publications from this sequence number up to this run matched nothing and have no record. 0 if unknown."""
    settled: int = 0


class Matched(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The released publications of one batch, in release order. `rows` is their number, at least 1."""

    epoch: int
    rows: int
    runs: list[MatchedRun]
    hits: list[MatcherHits]
