"""Formats the results as a table."""

from collections.abc import Sequence
from typing import Any


def shown(value: Any) -> str:
    """Format a value for a table cell."""
    if value is None:
        return "-"
    if isinstance(value, float):
        return f"{value:.3g}" if abs(value) < 100 else f"{value:,.0f}"
    return f"{value:,}" if isinstance(value, int) else str(value)


def comparison(rows: Sequence[dict[str, Any]]) -> str:
    """Return a table with one row per measurement and one column per scaling strategy."""
    lines = [["", *(row["strategy"] for row in rows)]]
    for name, first in rows[0].items():
        if name in ("strategy", "environment", "trouble", "steps", "examples") or (
            name == "reason" and not any(row[name] for row in rows)
        ):
            continue
        if isinstance(first, dict):
            for part in dict.fromkeys(part for row in rows for part in row[name]):
                lines.append([f"{name} {part}", *(shown(row[name].get(part)) for row in rows)])
        else:
            lines.append([name, *(shown(row[name]) for row in rows)])
    widths = [max(len(line[place]) for line in lines) for place in range(len(lines[0]))]
    text = [
        "  ".join(
            [line[0].ljust(widths[0]), *(cell.rjust(width) for cell, width in zip(line[1:], widths[1:], strict=True))]
        )
        for line in lines
    ]
    text.append(", ".join(f"{key} {value}" for key, value in rows[0]["environment"].items()))
    text += [f"{row['strategy']}: {trouble}" for row in rows for trouble in row["trouble"] + row["examples"]]
    return "\n".join(text)
