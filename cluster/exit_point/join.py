"""Merges the matchers' results for a batch with numpy, and splits them by connection point.

The results are concatenated into one row per publication, client and matcher, and sorted by client and publication. A
client key starts with its connection point's slot, so each message is a contiguous segment of every column. Rows with
the same client and publication merge into one notification, with subscription numbers in matcher order.

A message normally contains only its own clients' publications. If every connection point needs most publications, all
messages share one publication table, which is cheaper than selecting publications for each.

A *place* is the index of a publication in the batch, counted across all runs. For example, as (place, client,
subscription numbers), the rows (0, B, [4]), (1, A, [2]) of one matcher and (0, B, [7]) of another become the
notifications (1, A, [2]) and (0, B, [4, 7]). *Bounds* cut a column into segments: [0, 2, 5] means [0:2] and [2:5].
"""

from collections.abc import Collection, Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple

import numpy as np

from cluster.exit_point.shared_groups import chosen_hits, members_of
from cluster.messages import SESSION_BITS, SUBSCRIPTION_BITS, GroupMember, Result, Run
from cluster.wire.columns import U32, Column, pick, ranges, starts, u32

SHARED_FROM = 0.5
"""The threshold for sending every connection point the same payloads instead of its own subset.

Each connection point must get at least this many notifications per delivered publication.
"""
_I64 = np.dtype("<i8")


class NotificationShare(NamedTuple):
    """One connection point's share of a batch's notifications."""

    slot: int
    runs: list[int]
    """The indexes of the runs that have notifications for this connection point, ascending."""
    columns: tuple[bytes, bytes, bytes, bytes, bytes, bytes, bytes, bytes, bytes]
    """The notifications as packed arrays: the fields `run` to `numbers` of the Deliver message."""


type Joined = tuple[dict[int, int], list[NotificationShare]]
"""A batch's merged results: the number of delivered publications by run index, and each connection point's share."""


class _Rows(NamedTuple):
    """A table with a row per publication and receiving client. `matches` counts the row's matching subscriptions."""

    place: Column
    client: Column
    matches: Column
    numbers: Column  # the subscription numbers of all rows, concatenated

    def take(self, order: Column) -> _Rows:
        matches = self.matches.take(order)
        hits = order  # indexes into `numbers`; the same as `order` if every row has one match
        if len(self.numbers) > len(self.matches) and len(order):
            # Twice as fast as `ranges`: no row is empty, so the indexes are a cumulative sum of jumps and ones.
            # For the matches [2, 3] and the order [1, 0], that sum turns [2, 1, 1, -4, 1] into [2, 3, 4, 0, 1].
            last = self.matches.cumsum(dtype=_I64).take(order) - 1
            ends = matches.cumsum(dtype=_I64)
            jumps = last - matches + 1
            jumps[1:] -= last[:-1]
            hits = np.ones(ends[-1], _I64)
            hits[ends - matches] = jumps
            hits.cumsum(out=hits)
        return _Rows(self.place.take(order), self.client.take(order), matches, self.numbers.take(hits))


def join(runs: list[Run], answers: Sequence[Result], skipped: Collection[int]) -> Joined:
    """Return a batch's notifications, omitting `skipped` publications and all but one member of each shared group."""
    places = u32(b"".join([answer.matched for answer in answers])).astype(_I64)
    rows = _Rows(
        places.repeat(u32(b"".join([answer.notifications for answer in answers]))),
        np.frombuffer(b"".join([answer.clients for answer in answers]), _I64),
        u32(b"".join([answer.matches for answer in answers])),
        u32(b"".join([answer.numbers for answer in answers])),
    )
    if skipped:
        rows = rows.take(np.flatnonzero(~np.isin(rows.place, list(skipped))))
        if not len(rows.place):
            return {}, []
    batch = _Publications(runs, answers, places)
    members = members_of(answers)
    if members:
        rows = _with_one_member(rows, members, runs, batch)
        if not len(rows.place):  # the keys' part of a divided condition has ended
            return {}, []
    rows = rows.take(_order(rows.client, rows.place, len(batch.run)))
    if len(answers) > 1 or members:
        rows = _merged(rows)
    return _split(rows, batch, len(runs))


class _Publications:
    """Looks up a publication's publisher run, sequence number and payload by its position in the batch."""

    def __init__(self, runs: list[Run], answers: Sequence[Result], places: Column) -> None:
        counts = np.array([run.count for run in runs])
        self.run = np.arange(len(runs)).repeat(counts)
        self.sequence = ranges(np.array([run.first_sequence for run in runs]), counts)
        self._lengths = b"".join([answer.lengths for answer in answers])
        self._payload = b"".join([answer.payload for answer in answers])
        self._is_one_answer = len(answers) == 1
        # Several matchers may have sent the same publication. Any of the copies can be used.
        self._source = np.empty(len(self.run), _I64)
        self._source[places] = np.arange(len(places))

    def lengths(self, places: Column) -> Column:
        return u32(self._lengths)[self._source[places]]

    def each_payload(self, places: Column) -> list[bytes]:
        return pick(self._payload, self._lengths, self._source[places])

    def payloads(self, places: Column, bounds: Sequence[int]) -> list[bytes]:
        """Return the concatenated payloads of each message. `bounds` cuts `places` by message."""
        whole = len(self._lengths) // 4 if self._is_one_answer else 0
        if all(end - begin == whole for begin, end in pairwise(bounds)):
            return [self._payload] * (len(bounds) - 1)  # every message needs the only result's whole payload
        pieces = self.each_payload(places)
        return [b"".join(pieces[begin:end]) for begin, end in pairwise(bounds)]


def _with_one_member(rows: _Rows, members: dict[int, GroupMember], runs: list[Run], batch: _Publications) -> _Rows:
    """Return one row per match, keeping only the chosen member of each shared subscription group."""
    place, client = rows.place.repeat(rows.matches), rows.client.repeat(rows.matches)
    subscription = client << SUBSCRIPTION_BITS | rows.numbers
    kept = chosen_hits(subscription, place, members, runs, batch.run, batch.sequence, batch.each_payload)
    numbers = rows.numbers[kept]
    return _Rows(place[kept], client[kept], np.ones(len(numbers), U32), numbers)


def _order(client: Column, place: Column, places: int) -> Column:
    """Return the indexes that sort the rows stably by client and batch position."""
    place_bits, row_bits = places.bit_length(), len(client).bit_length()
    if int(client.max()).bit_length() + place_bits + row_bits > 63:  # the key would not fit an int64
        return np.lexsort((place, client))
    # A plain sort is five times faster than a stable argsort, so the row index is packed into the key.
    keys: Column = (client << place_bits | place) << row_bits | np.arange(len(client))
    keys.sort()
    return keys & (1 << row_bits) - 1


def _merged(rows: _Rows) -> _Rows:
    """Merge adjacent rows that have the same client and publication."""
    differs = (rows.place[1:] != rows.place[:-1]) | (rows.client[1:] != rows.client[:-1])
    bounds = _bounds(differs)
    first, hits = bounds[:-1], starts(rows.matches)[bounds]
    return _Rows(rows.place[first], rows.client[first], (hits[1:] - hits[:-1]).astype(U32), rows.numbers)


def _bounds(differs: Column) -> Column:
    """Return the bounds of the groups of equal rows. `differs[i]` is whether rows i and i + 1 differ."""
    edges = np.empty(len(differs) + 2, np.bool_)
    edges[0] = edges[-1] = True
    edges[1:-1] = differs
    return edges.nonzero()[0]


def _distinct(items: Column, bounds: Column, limit: int) -> tuple[Column, Column, Column]:
    """Deduplicate each segment of `items`, whose values must be below `limit`.

    Returns the sorted distinct values per segment, their segment bounds, and each item's index within them (uint32).
    The items [5, 3, 5, 4] with the bounds [0, 3, 4] give [3, 5, 4], [0, 2, 3] and [1, 0, 1, 0].
    """
    # Flag the values in a table with a row per segment. Running sums then rank them without sorting.
    segments = len(bounds) - 1
    cells = items if segments == 1 else items + np.arange(0, segments * limit, limit).repeat(bounds[1:] - bounds[:-1])
    present = np.zeros((segments, limit), np.bool_)
    present.ravel()[cells] = True
    ranks = present.cumsum(axis=1, dtype=U32)
    return present.ravel().nonzero()[0] % limit, starts(ranks[:, -1]), ranks.ravel()[cells] - 1


def _split(rows: _Rows, batch: _Publications, run_count: int) -> Joined:
    """Split the sorted notifications by connection point."""
    client_rows = _bounds(rows.client[1:] != rows.client[:-1])  # where each client's rows start
    clients = rows.client[client_rows[:-1]]
    slots = clients >> SESSION_BITS
    client_bounds = _bounds(slots[1:] != slots[:-1])  # where each connection point's clients start
    row_bounds = client_rows[client_bounds]  # where each connection point's rows start
    by_client, by_row = client_bounds.tolist(), row_bounds.tolist()
    delivered = np.zeros(len(batch.run), np.bool_)
    delivered[rows.place] = True
    places = delivered.nonzero()[0]
    matched = {at: count for at, count in enumerate(np.bincount(batch.run[places]).tolist()) if count}
    sizes = [end - begin for begin, end in pairwise(by_row)]
    if min(sizes) >= SHARED_FROM * len(places):
        publication = (delivered.cumsum(dtype=U32) - 1).take(rows.place)
        tables = _tables(batch, places, np.array([0, len(places)]), run_count) * len(sizes)
    else:
        places, place_bounds, publication = _distinct(rows.place, row_bounds, len(batch.run))
        tables = _tables(batch, places, place_bounds, run_count)
    notifications = zip(
        _segments(clients.astype(U32), by_client),
        _segments((client_rows[1:] - client_rows[:-1]).astype(U32), by_client),
        _segments(publication, by_row),
        _segments(rows.matches, by_row),
        _segments(rows.numbers, [0, *accumulate(np.add.reduceat(rows.matches, row_bounds[:-1]).tolist())]),
        strict=True,
    )
    parts = zip(slots[client_bounds[:-1]].tolist(), tables, notifications, strict=True)
    return matched, [NotificationShare(slot, runs, (*table, *columns)) for slot, (runs, table), columns in parts]


def _tables(
    batch: _Publications, places: Column, bounds: Column, run_count: int
) -> list[tuple[list[int], tuple[bytes, bytes, bytes, bytes]]]:
    """Return (run indexes, publication columns) for each Deliver message. `bounds` cuts `places` by message."""
    runs, run_bounds, run = _distinct(batch.run[places], bounds, run_count)
    used, by_place = runs.tolist(), bounds.tolist()
    columns = zip(
        _segments(run, by_place),
        _segments(batch.sequence[places], by_place),
        _segments(batch.lengths(places), by_place),
        batch.payloads(places, by_place),
        strict=True,
    )
    return list(zip([used[begin:end] for begin, end in pairwise(run_bounds.tolist())], columns, strict=True))


def _segments(column: Column, bounds: list[int]) -> list[bytes]:
    data, size = column.tobytes(), column.itemsize
    return [data[size * begin : size * end] for begin, end in pairwise(bounds)]
