"""Builds a batch's notifications: one Deliver message for each connection point that has a matching client.

Matcher results are ordered by publication, and a Deliver by client. `join.py` converts between them with numpy, at a
fixed cost of about 100 microseconds; `small_join.py` avoids that cost for small batches.
"""

from collections.abc import Callable, Collection, Sequence
from operator import attrgetter

from msgspec.structs import replace

from cluster.exit_point.handover import Waiting
from cluster.exit_point.join import Joined, join
from cluster.exit_point.small_join import small_join
from cluster.messages import Deliver, Result, Run

_can_wait = attrgetter("can_wait")
_split = attrgetter("split")


def deliveries(
    runs: list[Run],
    results: Sequence[Result],
    skipped: Collection[int],
    awaited: list[Waiting],
    new_tokens: Callable[[list[Waiting]], range],
) -> tuple[int, list[tuple[int, Deliver]]]:
    """Return the number of delivered publications, and a (slot, message) pair for each connection point.

    Args:
        skipped: The batch positions of publications that must not be delivered.
        awaited: The pending acknowledgement of each run. It is updated to wait for every message that contains the run.
        new_tokens: Allocates a delivery token for each given run.
    """
    matched, parts = merged = joined(runs, results, skipped)
    if not matched:
        return 0, []
    waiting = list(map(awaited.__getitem__, matched))
    for (_, _, pending), count in zip(waiting, matched.values(), strict=True):
        _, rejected, duplicates = pending.outcome
        pending.outcome = (count, rejected, duplicates)
    for part in parts:
        for at in part.runs:
            _, _, pending = awaited[at]
            pending.waits += 1
            pending.handed += 1
    messages = deliver_messages(runs, merged, new_tokens(waiting))
    if any(map(_split, runs)):  # attach the original MQTT messages; see `wire/split.py`
        messages = [
            (slot, replace(message, splits=tuple(runs[at] for at in part.runs if runs[at].split)))
            for part, (slot, message) in zip(parts, messages, strict=True)
        ]
    return sum(matched.values()), messages


def joined(runs: list[Run], results: Sequence[Result], skipped: Collection[int]) -> Joined:
    """Merge the matchers' results, omitting the publications at the batch positions `skipped`."""
    answers = [result for result in results if result.clients]
    return (small_join(runs, answers, skipped) or join(runs, answers, skipped)) if answers else ({}, [])


def deliver_messages(runs: list[Run], merged: Joined, tokens: range) -> list[tuple[int, Deliver]]:
    """Return a (slot, message) pair for each connection point. `tokens` has a delivery token for each matched run."""
    matched, parts = merged
    matched_runs = runs if len(matched) == len(runs) else list(map(runs.__getitem__, matched))
    headers = [
        (run.publisher, run.instance, run.time_us, token) for run, token in zip(matched_runs, tokens, strict=True)
    ]
    # Do not delay the acknowledgement of a lone reading: its publisher may be waiting for it to send the next.
    can_wait = (len(runs) > 1 or runs[0].count > 1) and all(map(_can_wait, matched_runs))
    if len(parts) == 1:
        return [(parts[0].slot, Deliver(headers, *parts[0].columns, can_wait))]
    header_of = dict(zip(matched, headers, strict=True)).__getitem__
    return [(part.slot, Deliver(list(map(header_of, part.runs)), *part.columns, can_wait)) for part in parts]
