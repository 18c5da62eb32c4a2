"""Divides a message of the data path into a *head*, with its first publications, and the *rest*.

Both are ordinary messages, which the sender could have sent one after the other. A slice that has no time for a whole
message handles the head, and returns the rest to the front of its lane (`PutBack`). Later messages, such as markers
and subscription changes, therefore stay behind it.

A run can be divided, and its head is then marked `is_continued`. The readings of one MQTT message (`split.py`) stay
together, because their subscribers get that message once. `boundary` finds the next place that allows a division.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import accumulate

import numpy as np
from msgspec.structs import replace

from cluster.messages import Batch, Deliver, Result, Run
from cluster.wire.columns import U32, Column, starts, u32, u64
from cluster.wire.rounds import unpacked


def boundary(runs: Sequence[Run], count: int) -> int:
    """Return the smallest size of a head that has at least `count` publications. It may be the whole message's."""
    ends = list(accumulate([run.count for run in runs]))
    last = bisect_left(ends, count)
    return ends[last] if runs[last].split else count


def deliver_boundary(message: Deliver, count: int) -> int:
    """Like `boundary`, for the publications in a Deliver message."""
    run_of = u32(message.run)
    publisher, instance, _, _ = message.runs[run_of[count - 1]]
    sequence = int(u64(message.sequence)[count - 1])
    for run in message.splits:
        if (run.publisher, run.instance) == (publisher, instance) and 0 <= sequence - run.first_sequence < run.count:
            return int(run_of.searchsorted(run_of[count - 1], "right"))
    return count


def divide_runs(runs: list[Run], count: int) -> tuple[list[Run], list[Run]]:
    """Divide runs after `count` publications. Packed rounds are unpacked."""
    runs = unpacked(runs)
    firsts = list(accumulate([run.count for run in runs], initial=0))
    at = bisect_right(firsts, count) - 1
    if not (taken := count - firsts[at]):
        return runs[:at], runs[at:]
    run = runs[at]
    assert not run.split, f"the readings of a message from {run.publisher} are divided"
    head = replace(run, count=taken, is_continued=True)
    rest = replace(run, count=run.count - taken, first_sequence=run.first_sequence + taken)
    return [*runs[:at], head], [rest, *runs[at + 1 :]]


def divide_batch(batch: Batch, count: int) -> tuple[Batch, Batch]:
    """Divide a batch after `count` publications. Both parts keep its `sequence`."""
    exit_points: list[int] = []
    sequences: list[int] = []
    for run, exit_point, sequence in zip(batch.runs, batch.exit_points, batch.exit_sequences, strict=True):
        unpacked_count = run.count if run.readings else 1
        exit_points += [exit_point] * unpacked_count
        sequences += range(sequence, sequence + unpacked_count)
    head_runs, rest_runs = divide_runs(batch.runs, count)
    end, first = len(head_runs), len(sequences) - len(rest_runs)
    rest_sequences = sequences[first:]
    if first < end:  # a run is divided
        rest_sequences[0] += head_runs[-1].count
    size = _total(batch.lengths, count)
    head = replace(
        batch,
        runs=head_runs,
        exit_points=exit_points[:end],
        exit_sequences=sequences[:end],
        lengths=batch.lengths[: 4 * count],
        payload=batch.payload[:size],
    )
    rest = replace(
        batch,
        runs=rest_runs,
        exit_points=exit_points[first:],
        exit_sequences=rest_sequences,
        lengths=batch.lengths[4 * count :],
        payload=batch.payload[size:],
    )
    return head, rest


def divide_result(result: Result, count: int) -> tuple[Result, Result]:
    """Divide a matcher's result after `count` of its publications, matched or not."""
    head_runs, rest_runs = divide_runs(result.runs, count)
    places = u32(result.matched)
    matched = int(places.searchsorted(count))
    notifications = _total(result.notifications, matched)
    ends = {  # of the head in each column, in bytes
        "notifications": 4 * matched,
        "clients": 8 * notifications,
        "matches": 4 * notifications,
        "numbers": 4 * _total(result.matches, notifications),
        "lengths": 4 * matched,
        "payload": _total(result.lengths, matched),
    }
    head = replace(
        result,
        runs=head_runs,
        rejected=[(at, reason) for at, reason in result.rejected if at < count],
        matched=result.matched[: 4 * matched],
        **{name: getattr(result, name)[:end] for name, end in ends.items()},
    )
    rest = replace(
        result,
        sequence=result.sequence + count,
        runs=rest_runs,
        rejected=[(at - count, reason) for at, reason in result.rejected if at >= count],
        matched=(places[matched:] - count).tobytes(),
        **{name: getattr(result, name)[end:] for name, end in ends.items()},
    )
    return head, rest


def divide_deliver(message: Deliver, count: int) -> tuple[Deliver, Deliver]:
    """Divide notifications after `count` publications. A divided run has the same delivery id in both parts."""
    is_head = u32(message.publication) < count
    return _deliver_part(message, 0, count, is_head), _deliver_part(message, count, len(message.run) // 4, ~is_head)


def _deliver_part(message: Deliver, first: int, end: int, is_kept: Column) -> Deliver:
    """Return the publications from `first` to `end`. `is_kept` has a flag for each notification."""
    run_of, matches = u32(message.run)[first:end], u32(message.matches)
    notifications = np.add.reduceat(is_kept, starts(u32(message.notifications))[:-1], dtype=U32)
    has_any = notifications > 0
    return replace(
        message,
        runs=message.runs[run_of[0] : run_of[-1] + 1],
        run=(run_of - run_of[0]).tobytes(),
        sequence=message.sequence[8 * first : 8 * end],
        lengths=message.lengths[4 * first : 4 * end],
        payload=message.payload[_total(message.lengths, first) : _total(message.lengths, end)],
        sessions=u32(message.sessions)[has_any].tobytes(),
        notifications=notifications[has_any].tobytes(),
        publication=(u32(message.publication)[is_kept] - first).tobytes(),
        matches=matches[is_kept].tobytes(),
        numbers=u32(message.numbers)[is_kept.repeat(matches)].tobytes(),
    )


def _total(column: bytes, count: int) -> int:
    """Return the sum of the first `count` items of a uint32 column."""
    return int(u32(column)[:count].sum())
