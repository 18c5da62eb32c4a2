"""Formats scaling operations, their history, their plans and the progress of drains as text."""

from __future__ import annotations

from typing import Any

from actors.commands.options import plural
from cluster.quantities import duration_text, size_text

Document = dict[str, Any]


def changes(former: dict[str, list[int]], wanted: dict[str, list[int]]) -> str:
    """Describe the processes added to and removed from each layer, by number: `matcher +1 +2, exit point -1`."""
    parts = []
    for layer, slots in wanted.items():
        present = former.get(layer, [])
        started = [f"+{slot}" for slot in slots if slot not in present]
        stopped = [f"-{slot}" for slot in present if slot not in slots]
        if started or stopped:
            parts.append(" ".join([layer.replace("_", " "), *started, *stopped]))
    return ", ".join(parts) or "no change"


def change_of(operation: Document) -> str:
    """Describe what an operation changes: `split`, `merge`, or the slices that it adds and removes."""
    return operation.get("placement") or changes(operation["former"], operation["wanted"])


def reason_of(operation: Document) -> str:
    """Return why an operation has ended early, or else why the coordinator has started it, or ""."""
    return operation["reason"] or operation.get("cause") or ""


def shared_processes(status: Document) -> list[list[Document]]:
    """Return the rows of the slices in each process that has several."""
    rows: dict[str, list[Document]] = {}
    for member in status.get("members", []):
        if name := member.get("shared_process"):
            rows.setdefault(name, []).append(member)
    return list(rows.values())


def use_of(slices: list[Document]) -> float:
    """Return the utilisation of a shared process, whose slices take turns on one thread."""
    return min(sum(one.get("measures", {}).get("useful_share") or 0.0 for one in slices), 1.0)


def grid_words(grid: Document) -> str:
    """Format the layout of the matchers, for example `2 partitions x 3 copies`."""
    copies = "1 copy" if grid["copies"] == 1 else f"{grid['copies']} copies"
    return f"{plural(grid['partitions'], 'partition')} x {copies}"


def has_copies(status: Document) -> bool:
    grid = status.get("matcher_grid")
    return grid is not None and grid["copies"] > 1


def grid_change(before: Document | None, after: Document | None, arrow: str = "->") -> str:
    """Format a change of the matcher layout, such as ` (2 x 1 -> 1 x 4)`.

    A layout is written as partitions x copies. Returns "" if it is unchanged, or has one copy both before and after.
    """
    if before is None or after is None or before == after or max(before["copies"], after["copies"]) == 1:
        return ""
    return " (" + f" {arrow} ".join(f"{one['partitions']} x {one['copies']}" for one in (before, after)) + ")"


def phases(operation: Document) -> dict[str, int]:
    """Return the total milliseconds that a scaling operation has spent in each phase."""
    sums: dict[str, int] = {}
    for step in operation["steps"]:
        for phase, spent in step["phases_ms"].items():
            sums[phase] = sums.get(phase, 0) + spent
    return sums


def describe_operation(operation: Document) -> str:
    parts = [
        f"operation {operation['number']} ({change_of(operation)}): {operation['state']}",
        f"{operation['groups_moved']} of at least {operation['groups_minimum']} key groups moved",
        f"{plural(operation['entries'], 'subscription')} ({size_text(operation['bytes'])}) copied",
        plural(len(operation["steps"]), "view change"),
        duration_text(operation["duration_ms"] / 1000),
    ]
    return ", ".join(parts) + (f"; {reason}" if (reason := reason_of(operation)) else "")


def table(rows: list[tuple[str, ...]]) -> str:
    widths = [max(len(row[column]) for row in rows) for column in range(len(rows[0]) - 1)]
    lines = []
    for row in rows:
        cells = [cell.ljust(width) for cell, width in zip(row, widths, strict=False)]
        lines.append("  ".join([*cells, row[-1]]).rstrip())
    return "\n".join(lines)


def describe_history(operations: list[Document]) -> str:
    """Format the history of scaling operations as a table, with one row per operation."""
    rows: list[tuple[str, ...]] = [
        ("NUMBER", "WHAT", "STATE", "GROUPS", "ENTRIES", "BYTES", "DURATION", "VIEWS", "PHASES (MS)", "REASON")
    ]
    for operation in operations:
        rows.append(
            (
                str(operation["number"]),
                change_of(operation),
                operation["state"],
                f"{operation['groups_moved']}/{operation['groups_minimum']}",
                f"{operation['entries']:,}",
                size_text(operation["bytes"]),
                duration_text(operation["duration_ms"] / 1000),
                str(len(operation["steps"])),
                " ".join(f"{phase}={spent}" for phase, spent in phases(operation).items()) or "-",
                reason_of(operation),
            )
        )
    return table(rows) if operations else "the view has not changed yet"


def describe_plan(plan: Document) -> str:
    """Format a scaling plan: the processes to start and stop, the subscription shards to move, and the strategy."""
    lines = []
    for what in ("start", "stop"):
        slots = [f"{layer.replace('_', ' ')} {slot}" for layer, some in plan[what].items() for slot in some]
        lines.append(f"{what}: {', '.join(slots) or 'nothing'}")
    lines.append(
        f"move: {plan['groups_moved']} key groups (at least {plan['groups_minimum']}), "
        f"about {size_text(plan['bytes_moved_about'])}"
    )
    lines += [f"  matcher {move}: {count}" for move, count in plan["moves"].items()]
    lines.append(f"strategy: {plan['strategy']}, about {plural(plan['view_changes_about'], 'view change')}")
    return "\n".join(lines)


def describe_drain(machine: Document) -> str:
    """Format the progress of a machine's drain as one line."""
    name = machine["name"]
    match machine["state"]:
        case "drained":
            return f"{name} is drained and can be switched off"
        case "gone":
            return f"{name} has left the Ray cluster, and its slices run elsewhere"
        case "in service":
            return f"{name} is back in service"
    left = f"{plural(len(machine['slices']), 'slice')} and {plural(machine['clients'], 'client')} left"
    return f"draining {name}: {left}; waiting for {machine['waiting_for']}"
