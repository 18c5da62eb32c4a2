"""The record that an exit point writes to the matched output for each batch of publications that it delivers."""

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
    """The number of duplicate publications at the start of the run, which are not stored."""
    time_us: int
    published_us: int
    since: int = 0
    """The first sequence number of the gap before this run, or 0 if unknown.

    The publications in the gap, which ends just before `first_sequence`, matched nothing and were not recorded.
    """
    settled: int = 0


class Matched(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An output log record with one batch of publications and their matches.

    `rows` is the number of publications stored.
    """

    epoch: int
    rows: int
    runs: list[MatchedRun]
    hits: list[MatcherHits]  # one entry per matcher
