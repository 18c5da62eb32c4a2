"""Prints benchmark results."""

import json
import sys
from collections.abc import Iterable, Mapping, Sequence

JSON_ONLY = frozenset({"goal", "goals", "goal_at_most", "goal_at_least", "bars"})
"""Keys that hold thresholds and not results. The JSON has them because scripts may read them."""


def show(results: Mapping[str, object], *, as_json: bool) -> None:
    """Print the results as one JSON object, or one per line."""
    if as_json:
        print(json.dumps(results))
        return
    for key, value in _measured(results).items():
        print(f"{key:24} {value}")


def _measured(results: Mapping[str, object]) -> dict[str, object]:
    return {
        key: _measured(value) if type(value) is dict else value
        for key, value in results.items()
        if key not in JSON_ONLY
    }


def table_line(cells: Iterable[object]) -> str:
    """Format a row of a Markdown table."""
    texts = ("" if cell is None else ("no", "yes")[cell] if isinstance(cell, bool) else str(cell) for cell in cells)
    return f"| {' | '.join(texts)} |"


def table_head(columns: Sequence[str], left_aligned: int) -> str:
    return f"{table_line(columns)}\n|{'---|' * left_aligned}{'--:|' * (len(columns) - left_aligned)}"


def exit_status(failed: list[str]) -> int:
    """Return 1 if any results have failed their checks, and name those on standard error."""
    if failed:
        print(f"outside the accepted range: {', '.join(failed)}", file=sys.stderr)
    return int(bool(failed))
