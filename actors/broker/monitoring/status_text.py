"""Derives the facts and phrases from a status document that the commands and the console both show."""

from cluster.helpers.quantities import plural
from cluster.messages.documents import ClusterStatus, Document, MatcherGrid, MemberStatus, OperationStatus

BUSY, OVERLOADED = 0.7, 0.85
"""Utilisation thresholds for yellow and red. They match the dashboards and the KittiwakeSliceBusy alert."""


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


def change_of(operation: OperationStatus) -> str:
    """Describe what an operation changes: `split`, `merge`, or the slices that it adds and removes."""
    return operation.get("placement") or changes(operation["former"], operation["wanted"])


def reason_of(operation: OperationStatus) -> str:
    """Return why an operation has ended early, or else why the coordinator has started it, or ""."""
    return operation["reason"] or operation.get("cause") or ""


def shared_processes(status: ClusterStatus) -> list[list[MemberStatus]]:
    """Return the rows of the slices in each process that has several."""
    rows: dict[str, list[MemberStatus]] = {}
    for member in status.get("members", []):
        if name := member.get("shared_process"):
            rows.setdefault(name, []).append(member)
    return list(rows.values())


def use_of(slices: list[MemberStatus]) -> float:
    """Return the load of a shared process, whose slices take turns on one thread."""
    return min(sum(load_in(one.get("measures", {})) or 0.0 for one in slices), 1.0)


def load_in(measures: Document) -> float | None:
    """Return the load in a slice's measures."""
    load: float | None = measures.get("load_share")
    return load


def worker_uses(status: ClusterStatus) -> dict[int, float]:
    """Return the load of each worker by its number."""
    return {slices[0]["worker"]: use_of(slices) for slices in shared_processes(status) if "worker" in slices[0]}


def grid_words(grid: MatcherGrid) -> str:
    """Format the layout of the matchers, for example `2 partitions x 3 copies`."""
    copies = "1 copy" if grid["copies"] == 1 else f"{grid['copies']} copies"
    return f"{plural(grid['partitions'], 'partition')} x {copies}"


def copied_grid(status: ClusterStatus) -> MatcherGrid | None:
    """Return the layout of the matchers, or None unless it has several copies."""
    grid = status.get("matcher_grid")
    return grid if grid is not None and grid["copies"] > 1 else None


def grid_change(before: MatcherGrid | None, after: MatcherGrid | None, arrow: str = "->") -> str:
    """Format a change of the matcher layout, such as ` (2 x 1 -> 1 x 4)`.

    A layout is written as partitions x copies. Returns "" if it is unchanged, or has one copy both before and after.
    """
    if before is None or after is None or before == after or max(before["copies"], after["copies"]) == 1:
        return ""
    return " (" + f" {arrow} ".join(f"{one['partitions']} x {one['copies']}" for one in (before, after)) + ")"


def phases(operation: OperationStatus) -> dict[str, int]:
    """Return the total milliseconds that a scaling operation has spent in each phase."""
    sums: dict[str, int] = {}
    for step in operation["steps"]:
        for phase, spent in step["phases_ms"].items():
            sums[phase] = sums.get(phase, 0) + spent
    return sums


def lost_members(document: ClusterStatus) -> list[str]:
    """Return the names of the lost processes in a status document, such as `matcher 0`."""
    return [f"{row['layer']} {row['slot']}" for row in document.get("members", []) if row.get("state") == "lost"]
