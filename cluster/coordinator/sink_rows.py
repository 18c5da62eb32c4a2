"""Combines the status rows of a sink's queues into one, which is healthy only if all of them are."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

_STATES = ("down", "failed", "paused", "retrying", "starting", "running", "disabled")
_PRESENT: dict[str, Callable[[list[Any]], Any]] = {
    "state": lambda states: min(states, key=_STATES.index),
    "has_queue": all,
    **dict.fromkeys(("lag_s", "stalled_s", "has_previous_filter"), max),
}
_HISTORY: dict[str, Callable[[list[Any]], Any]] = {
    **dict.fromkeys(("delivered", "skipped", "failures", "dead_letters", "dropped", "gaps", "incomplete"), sum),
    **dict.fromkeys(("last_success", "last_failure", "last_loss"), max),
    "last_loss_s": min,
}


def merged_row(rows: Sequence[Mapping[str, Any]], ended: Sequence[Mapping[str, Any]] = ()) -> dict[str, Any]:
    """Return the sink's row. The `ended` queues add only their counts and their last events."""
    merged, every = dict(rows[0]), [*rows, *ended]
    for fields, sources in ((_PRESENT, rows), (_HISTORY, every)):
        for key, combine in fields.items():
            if values := [row[key] for row in sources if row.get(key) is not None]:
                merged[key] = combine(values)
    if failed := [row for row in every if row.get("error")]:
        cause = max(failed, key=lambda row: (row["state"] == merged["state"], row.get("last_failure") or 0))
        merged["error"] = cause["error"]
    return merged
