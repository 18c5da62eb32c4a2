"""Formats scaling operations, their history, their plans and the progress of drains as text."""

from actors.broker.monitoring.status_text import change_of, phases, reason_of
from actors.broker.monitoring.text_table import table
from cluster.helpers.quantities import duration_text, plural, size_text
from cluster.messages.documents import Document, OperationStatus


def describe_operation(operation: OperationStatus) -> str:
    parts = [
        f"operation {operation['number']} ({change_of(operation)}): {operation['state']}",
        f"{operation['groups_moved']} of at least {operation['groups_minimum']} key groups moved",
        f"{plural(operation['entries'], 'subscription')} ({size_text(operation['bytes'])}) copied",
        plural(len(operation["steps"]), "view change"),
        duration_text(operation["duration_ms"] / 1000),
    ]
    return ", ".join(parts) + (f"; {reason}" if (reason := reason_of(operation)) else "")


def _workers_change(operation: OperationStatus) -> str:
    """Format a change such as `growth: workers 1 -> 8`, or return "" unless it is one of whole workers.

    The history does not record the processes. Each worker has one slice of each layer and its own matcher copy.
    """
    before = {*map(len, operation["former"].values()), operation.get("former_copies", 1)}
    after = {*map(len, operation["wanted"].values()), operation.get("copies", 1)}
    if before == after or len(before) > 1 or len(after) > 1:
        return ""
    return ": ".join(filter(None, (operation.get("placement"), f"workers {min(before)} -> {min(after)}")))


def describe_history(operations: list[OperationStatus]) -> str:
    """Format the history of scaling operations as a table, with one row per operation."""
    rows: list[tuple[str, ...]] = [
        ("NUMBER", "WHAT", "STATE", "GROUPS", "ENTRIES", "BYTES", "DURATION", "VIEWS", "PHASES (MS)", "REASON")
    ]
    for operation in operations:
        rows.append(
            (
                str(operation["number"]),
                _workers_change(operation) or change_of(operation),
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
