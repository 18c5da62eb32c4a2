"""Computes the range of log offsets that each micro-batch of a streaming query reads.

Each exit point has its own log, identified by its slot number. A slot that is missing from a position is at offset 0,
so a slot added by a scale-out is read from its first row.

Spark saves a position as JSON, together with the log's ID: `{"0": 1200, "1": 800, "log": "5f1c9a0b7d3e2468"}`.
"""

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from cluster.errors import SparkError
from cluster.output.identity import shared_ends
from cluster.output.reader import Log, SlotRange

Offsets = dict[int, int]
"""The next offset to read in each exit point's log, by exit point number (slot)."""
Position = dict[str, Any]
"""Offsets and the log's ID, in the form that Spark saves in a checkpoint."""
LOG = "log"


def starting(chosen: str | Offsets, slots: Mapping[int, SlotRange]) -> Offsets:
    """Return the offset in each log at which a new streaming query starts.

    If `chosen` gives explicit offsets, the logs that it omits start at their oldest row.
    """
    if chosen == "latest":
        return {slot: one.next for slot, one in slots.items()}
    begin = {slot: one.first for slot, one in slots.items()}
    if not isinstance(chosen, str):
        begin.update(chosen)
    return begin


def advance(start: Offsets, ends: Offsets, rows_max: int | None, times_of: Callable[[int, range], Any]) -> Offsets:
    """Return the offset in each log at which the next micro-batch ends.

    A limited batch takes the `rows_max` oldest rows, so that all logs advance to the same time. A log that ran ahead
    would move the query's watermark past the other logs' rows. A log without new rows holds nothing back.

    Args:
        times_of: Returns an array with the acceptance time of each of a slot's offsets.

    Raises:
        SparkError: A slot's log (`ends`) ends before the query's position, so the checkpoint is from another log.
    """
    for slot, offset in start.items():
        if offset > ends.get(slot, 0):
            raise SparkError(
                f"slot {slot}: the query has read up to offset {offset}, and the log ends at {ends.get(slot, 0)}: "
                "the checkpoint belongs to another log"
            )
    waiting = {slot: range(start.get(slot, 0), end) for slot, end in sorted(ends.items()) if end > start.get(slot, 0)}
    if rows_max is None or sum(map(len, waiting.values())) <= rows_max:
        return dict(ends)
    shares = [rows_max]
    if len(waiting) > 1:
        # A log is only roughly in time order, and a row cannot be read before those that precede it.
        times = [np.maximum.accumulate(times_of(slot, offsets[:rows_max])) for slot, offsets in waiting.items()]
        oldest = np.argsort(np.concatenate(times), kind="stable")[:rows_max]
        owners = np.repeat(np.arange(len(times)), [len(one) for one in times])
        shares = np.bincount(owners[oldest], minlength=len(times)).tolist()
    return ends | {slot: offsets.start + share for (slot, offsets), share in zip(waiting.items(), shares, strict=True)}


def check_log(log: Log, log_id: str | None, offsets: Offsets) -> None:
    """Raise SparkError if the offsets were reached in another log. Offsets that were saved without an ID pass."""
    if log_id is None or log_id in log.ids:
        return
    remedy = "start again with a new checkpoint, or with a new --to folder for `kittiwake analyse`"
    ends = shared_ends(log.disk, log_id)
    if ends is None:
        raise SparkError(f"the checkpoint belongs to another log (ID {log_id}) than the one in {log.disk}; {remedy}")
    for slot, offset in offsets.items():
        if offset > ends.get(slot, 0):
            raise SparkError(
                f"slot {slot}: the query has read up to offset {offset}, and the log was restored from a backup that "
                f"ends at {ends.get(slot, 0)}; {remedy}"
            )


def to_json(offsets: Offsets, log: Log) -> Position:
    position: Position = {str(slot): offset for slot, offset in sorted(offsets.items())}
    return position | {LOG: log.ids[0]} if log.ids else position


def from_json(position: Position) -> Offsets:
    return {int(slot): int(offset) for slot, offset in position.items() if slot != LOG}
