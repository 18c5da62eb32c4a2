"""The record that an exit point writes to the matched output for each batch of publications that it delivers."""

from __future__ import annotations

import msgspec


class MatcherHits(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One matcher's matches for a batch, as packed arrays with the same meaning as in the Result message."""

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
    """The number of leading publications that are duplicates, and so have no rows in this record."""
    time_us: int
    published_us: int
    since: int = 0
    """The start of the unmatched, and so unrecorded, sequence numbers just before `first_sequence`. 0 if unknown."""
    settled: int = 0


class Matched(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One record of the on-disk output: a batch's publications and matches. `rows` counts the publications stored."""

    epoch: int
    rows: int
    runs: list[MatchedRun]
    hits: list[MatcherHits]
