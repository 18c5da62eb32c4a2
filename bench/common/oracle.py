"""Computes the expected deliveries by brute force and compares them with the actual ones.

A client with permanent subscriptions must receive each matching publication exactly once, in its publisher's order, and
each notification must list exactly the matching subscriptions.

A churned (short-lived) subscription must receive a matching publication that was sent after the subscribe was
acknowledged and matched before the unsubscribe was requested. It must not receive one that was matched before the
subscribe was requested, or sent after the unsubscribe was acknowledged. The match time is estimated by an upper bound:
the first arrival, at any client, of that publication or a later one from the same publisher.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import msgpack
import numpy as np
from numpy.typing import NDArray

from bench.common.load import Log
from bench.scaling.load import ChurnLog
from cluster.language.normal import NormalForm

Integers = NDArray[np.int64]
Floats = NDArray[np.float64]

EXAMPLES = 10
PART = 250
"""The number of publications that the oracle matches in one batch."""


@dataclass
class Expected:
    """The subscriptions that match each distinct publication, per client.

    With i = publication * clients + client, the client's matching ids are ids[starts[i] : starts[i + 1]], ascending.
    """

    clients: int
    starts: Integers
    ids: Integers

    @property
    def counts(self) -> Integers:
        """How many subscriptions match, by publication and client."""
        return np.diff(self.starts).reshape(-1, self.clients)


def notifications_due(counts: np.ndarray[Any, Any], published: int) -> list[int]:
    """Return how many notifications each client should have received after `published` publications.

    The distinct publications are sent in a cycle. `counts[publication, client]` is the number of matching
    subscriptions.
    """
    repeats = np.bincount(np.arange(published) % len(counts), minlength=len(counts))
    wanted: list[int] = ((counts > 0) * repeats[:, None]).sum(axis=0).tolist()
    return wanted


def expect(publications: Sequence[dict[str, Any]], forms: Sequence[NormalForm], clients: int) -> Expected:
    """Compute the expected matches. Filters are assigned to clients round-robin and numbered from 0 per client."""
    from bench.common.numpy_scan import NumpyScan
    from cluster.index import DecodedBatch

    engine = NumpyScan()
    for place, form in enumerate(forms):
        engine.add(place, form, place % clients)
    counts = np.zeros(len(publications) * clients, np.int64)
    ids = [np.zeros(0, np.int64)]
    packed = [msgpack.packb(publication) for publication in publications]
    for begin in range(0, len(packed), PART):
        part = packed[begin : begin + PART]
        hits = engine.match(DecodedBatch(np.array([len(one) for one in part], "<u4").tobytes(), b"".join(part)))
        cells = (hits.publication.astype(np.int64) + begin) * clients + hits.client
        counts += np.bincount(cells, minlength=len(counts))
        ids.append(hits.subscription.astype(np.int64) // clients)
    return Expected(clients, np.concatenate(([0], np.cumsum(counts))), np.concatenate(ids))


@dataclass
class Arrived:
    """One subscriber's notifications as arrays. `number` is each publication's position in the combined sequence."""

    number: Integers
    publisher: Integers
    time: Floats
    counts: Integers
    ids: Integers


def arrived(log: Log, publishers: int) -> Arrived:
    """Decode a subscriber's notification log into arrays.

    A notification from an unknown publisher gets the publication number -1.
    """
    publisher = np.frombuffer(log.publisher, np.uint16).astype(np.int64)
    sequence = np.frombuffer(log.sequence, np.uint64).astype(np.int64)
    number = np.where(publisher < publishers, (sequence - 1) * publishers + publisher, -1)
    counts = np.frombuffer(log.counts, np.uint32).astype(np.int64)
    ids = np.frombuffer(log.ids, np.uint32).astype(np.int64)
    return Arrived(number, publisher, np.frombuffer(log.time, np.float64), counts, ids)


def misordered(rows: Arrived) -> int:
    """Count the notifications that arrived after a later one from the same publisher."""
    count = 0
    for publisher in np.flatnonzero(np.bincount(rows.publisher)):
        numbers = rows.number[rows.publisher == publisher]
        count += int((numbers < np.maximum.accumulate(numbers)).sum())
    return count


def times_of(number: Integers, first: int, last: int) -> Integers:
    """Count how often each publication in range(first, last) occurs in `number`."""
    return np.bincount(number[(number >= first) & (number < last)] - first, minlength=last - first)


def due_for(client: int, expected: Expected, first: int, last: int) -> NDArray[np.bool_]:
    """Return a mask of the publications in range(first, last) that the client must receive."""
    distinct = len(expected.counts)
    return np.resize(np.roll(expected.counts[:, client] > 0, -(first % distinct)), last - first)


def missing_of(times: Integers, client: int, expected: Expected, first: int) -> Integers:
    """Return the expected publications that never arrived. `times[i]` is the arrival count of `first + i`."""
    return first + np.flatnonzero(due_for(client, expected, first, first + len(times)) & (times == 0))


@dataclass
class Verdict:
    """Counts of delivery errors, with a few example messages."""

    lost: int = 0
    doubled: int = 0
    out_of_order: int = 0
    differences: int = 0
    """Notifications that were unexpected or listed the wrong subscriptions."""
    required: int = 0
    """The number of notifications that short-lived subscriptions were expected to receive.

    Unlike the other counts, it does not count errors.
    """
    examples: list[str] = field(default_factory=list, compare=False)

    def add(self, other: Verdict) -> None:
        for name, value in vars(other).items():
            setattr(self, name, getattr(self, name) + value)

    def note(self, example: str) -> None:
        if len(self.examples) < EXAMPLES:
            self.examples.append(example)


def check_deliveries(rows: Arrived, client: int, expected: Expected, first: int, last: int) -> Verdict:
    """Check a client's notifications for the publications in range(first, last)."""
    rows = _between(rows, first, last)
    cells = len(expected.starts) - 1
    distinct = cells // expected.clients
    times = times_of(rows.number, first, last)
    cell = (rows.number % distinct) * expected.clients + client
    differs = rows.counts != np.diff(expected.starts)[cell]
    # Where the number of subscription ids is correct, compare the ids themselves.
    row = np.repeat(np.arange(len(rows.number)), rows.counts)
    offset = np.arange(len(row)) - np.repeat(np.cumsum(rows.counts) - rows.counts, rows.counts)
    same = ~differs[row]
    starts, ends = expected.starts[cell], expected.starts[cell + 1]
    places = starts[row][same] + offset[same]
    unlike = rows.ids[same] != expected.ids[places]
    differs[row[same][unlike]] = True
    missing = missing_of(times, client, expected, first)
    doubled = len(rows.number) - int(np.count_nonzero(times))
    verdict = Verdict(len(missing), doubled, misordered(rows), int(differs.sum()))
    begins = np.cumsum(rows.counts) - rows.counts
    for place in np.flatnonzero(differs)[:EXAMPLES].tolist():
        ids = rows.ids[begins[place] : begins[place] + rows.counts[place]].tolist()
        wanted_ids = expected.ids[starts[place] : ends[place]].tolist()
        number, time = int(rows.number[place]), rows.time[place]
        verdict.note(f"client {client} got publication {number} at {time:.6f} for {ids}, expected {wanted_ids}")
    for number in missing[:EXAMPLES].tolist():
        verdict.note(f"client {client} did not get publication {number}")
    return verdict


def _between(rows: Arrived, first: int, last: int) -> Arrived:
    chosen = (rows.number >= first) & (rows.number < last)
    kept = np.repeat(chosen, rows.counts)
    return Arrived(rows.number[chosen], rows.publisher[chosen], rows.time[chosen], rows.counts[chosen], rows.ids[kept])


def count_unknown(rows: Arrived, total: int, ids: Integers) -> int:
    """Count the notifications that refer to an unknown publication or to a subscription that is not in `ids`."""
    unknown = (rows.number < 0) | (rows.number >= total)
    row = np.repeat(np.arange(len(rows.number)), rows.counts)
    unknown[row[~np.isin(rows.ids, ids)]] = True
    return int(unknown.sum())


def matched_by(logs: Sequence[Arrived], total: int, publishers: int) -> Floats:
    """Return the time by which each publication is known to have been matched.

    This is the first arrival, at any subscriber, of that publication or of a later one from the same publisher. It is
    infinity if none arrived.
    """
    first = np.full(total, np.inf)
    for rows in logs:
        known = (rows.number >= 0) & (rows.number < total)
        np.minimum.at(first, rows.number[known], rows.time[known])
    for publisher in range(publishers):
        own = first[publisher::publishers]
        own[:] = np.minimum.accumulate(own[::-1])[::-1]
    return first


@dataclass
class Churned:
    """The timings of the short-lived (churned) subscriptions, decoded into arrays."""

    client: Integers
    filter: Integers
    number: Integers
    due: Floats
    asked: Floats
    acked: Floats
    closing: Floats
    closed: Floats


def churned(churn: ChurnLog) -> Churned:
    return Churned(
        np.frombuffer(churn.client, np.uint16).astype(np.int64),
        np.frombuffer(churn.filter, np.uint32).astype(np.int64),
        np.frombuffer(churn.number, np.int64),
        *(np.frombuffer(column, np.float64) for column in (churn.due, churn.asked, churn.acked)),
        *(np.frombuffer(column, np.float64) for column in (churn.closing, churn.closed)),
    )


def check_churned(
    churn: Churned,
    logs: Sequence[Arrived],
    matches: Sequence[Integers],
    distinct: int,
    handed: Floats,
    matched: Floats,
    window: tuple[float, float] = (-np.inf, np.inf),
) -> Verdict:
    """Check that the short-lived (churned) subscriptions received all required notifications and no forbidden ones.

    Args:
        logs: The notifications of each client.
        matches: The distinct publications that each filter matches, ascending.
        handed: The time at which each publication was passed to the SDK, ascending.
        matched: An upper bound on the time at which each publication was matched.
        window: Check only subscriptions requested in this period, and the order and duplicates only of
            publications sent in it.
    """
    verdict = Verdict()
    first, last = (int(place) for place in np.searchsorted(handed, window))
    got: dict[tuple[int, int], Integers] = {}
    for client, rows in enumerate(logs):
        row = np.repeat(np.arange(len(rows.number)), rows.counts)
        order = np.argsort(rows.ids, kind="stable")
        ids, starts = np.unique(rows.ids[order], return_index=True)
        for number, numbers in zip(ids.tolist(), np.split(rows.number[row[order]], starts[1:]), strict=False):
            got[client, number] = numbers
        own_rows = _between(rows, first, last)
        verdict.doubled += len(own_rows.number) - len(np.unique(own_rows.number))
        verdict.out_of_order += misordered(own_rows)
    for place in np.flatnonzero((churn.asked >= window[0]) & (churn.asked < window[1])).tolist():
        arrivals = got.get((int(churn.client[place]), int(churn.number[place])), np.zeros(0, np.int64))
        own = matches[int(churn.filter[place])]
        begin, end = np.searchsorted(handed, (churn.acked[place], churn.closing[place]))
        required = _occurrences(own, distinct, int(begin), int(end))
        required = required[matched[required] <= churn.closing[place]]
        verdict.required += len(required)
        missing = np.setdiff1d(required, arrivals)
        verdict.lost += len(missing)
        known = arrivals[(arrivals >= 0) & (arrivals < len(handed))]
        wrong = known[
            ~np.isin(known % distinct, own)
            | (matched[known] < churn.asked[place])
            | (handed[known] > churn.closed[place])
        ]
        verdict.differences += len(arrivals) - len(known) + len(wrong)
        for number in [*missing.tolist(), *wrong.tolist()]:
            verdict.note(
                _describe_error(churn, place, number, handed, matched, number in missing, number % distinct in own)
            )
    return verdict


def _describe_error(
    churn: Churned, place: int, number: int, handed: Floats, matched: Floats, missing: bool, matches: bool
) -> str:
    """Describe a missing or forbidden notification of a short-lived (churned) subscription."""
    times = ", ".join(
        f"{name} {getattr(churn, name)[place]:.6f}" for name in ("due", "asked", "acked", "closing", "closed")
    )
    what = f"{'lacks' if missing else 'got'} publication {number}{'' if matches else ', which it does not match'}"
    return (
        f"client {churn.client[place]} subscription {churn.number[place]} ({times}) {what}: "
        f"handed over {handed[number]:.6f}, matched by {matched[number]:.6f}"
    )


def _occurrences(own: Integers, distinct: int, first: int, last: int) -> Integers:
    """Return the positions at which the given publications occur in a repeating sequence.

    The sequence repeats every `distinct` publications, and `own` holds indexes into that cycle. Only positions in
    range(first, last) are returned.
    """
    if first >= last or not len(own):
        return np.zeros(0, np.int64)
    rounds = np.arange(first // distinct, (last - 1) // distinct + 1) * distinct
    numbers = (rounds[:, None] + own[None, :]).ravel()
    return numbers[(numbers >= first) & (numbers < last)]
