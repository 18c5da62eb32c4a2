"""Computes the range of log offsets that each micro-batch of a streaming query reads.

Each exit point has its own log, identified by its slot number. A slot that is missing from a position is at offset 0,
so a slot added by a scale-out is read from its first row.
"""

from __future__ import annotations

from collections.abc import Mapping

from cluster.errors import SparkError
from cluster.output.reader import SlotRange

Offsets = dict[int, int]
"""The next offset to read in each exit point's log, by exit point number (slot)."""


def starting(chosen: str | Offsets, there: Mapping[int, SlotRange]) -> Offsets:
    """Return the offset in each log at which a new streaming query starts.

    If `chosen` gives explicit offsets, the logs that it omits start at their oldest row.
    """
    if chosen == "latest":
        return {slot: one.next for slot, one in there.items()}
    begin = {slot: one.first for slot, one in there.items()}
    if not isinstance(chosen, str):
        begin.update(chosen)
    return begin


def advance(start: Offsets, ends: Offsets, rows_max: int | None) -> Offsets:
    """Return the offset in each log at which the next micro-batch ends.

    The limit of `rows_max` rows is divided among the logs in proportion to their backlog.

    Raises:
        SparkError: A slot's log (`ends`) ends before the query's position, so the checkpoint is from another log.
    """
    for slot, offset in start.items():
        if offset > ends.get(slot, 0):
            raise SparkError(
                f"slot {slot}: the query has read up to offset {offset}, and the log ends at {ends.get(slot, 0)}: "
                "the checkpoint belongs to another log"
            )
    waiting = {slot: end - start.get(slot, 0) for slot, end in sorted(ends.items())}
    total = sum(waiting.values())
    if rows_max is None or total <= rows_max:
        return dict(ends)
    shares = {slot: rows_max * rows // total for slot, rows in waiting.items()}
    left = rows_max - sum(shares.values())
    for slot, rows in waiting.items():
        more = min(left, rows - shares[slot])
        shares[slot] += more
        left -= more
    return {slot: start.get(slot, 0) + share for slot, share in shares.items()}


def to_json(offsets: Offsets) -> dict[str, int]:
    return {str(slot): offset for slot, offset in sorted(offsets.items())}


def from_json(offsets: Mapping[str, int]) -> Offsets:
    return {int(slot): offset for slot, offset in offsets.items()}
