"""The notifications of a batch, one message for each connection point that has clients among them.

The matchers' answers are ordered by publication, and a Deliver by client. `join.py` turns one into the other with
numpy, which costs about 100 microseconds however small the batch is. `small_join.py` gives the same result for a few
notifications without that cost. Work in Python is done here, once for each run.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from operator import attrgetter

from cluster.exit_point.handover import Waiting
from cluster.exit_point.join import join
from cluster.exit_point.small_join import small_join
from cluster.messages import Deliver, Result, Run

_can_wait = attrgetter("can_wait")


def deliveries(
    runs: list[Run],
    results: Sequence[Result],
    skipped: Collection[int],
    owed: list[Waiting],
    new_tokens: Callable[[list[Waiting]], range],
) -> tuple[int, list[tuple[int, Deliver]]]:
    """Return how many publications are delivered, and each connection point's slot and message.

    Args:
        runs: The publications of the batch.
        results: The matchers' answers, by slot.
        skipped: Publications that are delivered to nobody, counted through the runs.
        owed: For each run, what will be acknowledged. It is made to wait for each message that names the run.
        new_tokens: Returns a new token for each of these runs.
    """
    answers = [result for result in results if result.clients]
    if not answers:
        return 0, []
    matched, parts = small_join(runs, answers, skipped) or join(runs, answers, skipped)
    waiting = list(map(owed.__getitem__, matched))
    matched_runs = list(map(runs.__getitem__, matched))
    names = [
        (run.publisher, run.instance, run.time_us, token)
        for run, token in zip(matched_runs, new_tokens(waiting), strict=True)
    ]
    for (_, _, pending), count in zip(waiting, matched.values(), strict=True):
        _, rejected, duplicates = pending.outcome
        pending.outcome = (count, rejected, duplicates)
    for part in parts:
        for at in part.runs:
            pending = owed[at][2]
            pending.waits += 1
            pending.handed += 1
    # A single reading is confirmed at once: its device may be sending one after the other.
    can_wait = len(runs) > 1 and all(map(_can_wait, matched_runs))
    if len(parts) == 1:
        return sum(matched.values()), [(parts[0].slot, Deliver(names, *parts[0].columns, can_wait))]
    name_of = dict(zip(matched, names, strict=True)).__getitem__
    return sum(matched.values()), [
        (part.slot, Deliver(list(map(name_of, part.runs)), *part.columns, can_wait)) for part in parts
    ]
