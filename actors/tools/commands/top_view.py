"""Lays out the `kittiwake top` screen, as a pure function of a cluster snapshot and the terminal size.

The output always fits the terminal. If it is too narrow, the least important columns are dropped. If it is too short,
the recent changes and decisions are dropped first, then the least busy slices.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Literal

from actors.broker.monitoring.status_text import (
    BUSY,
    OVERLOADED,
    change_of,
    copied_grid,
    grid_change,
    grid_words,
    load_in,
    reason_of,
    shared_processes,
    use_of,
    worker_uses,
)
from cluster.health.verdict import latency_caveat
from cluster.helpers.quantities import duration_text, plural, size_text
from cluster.messages import CONNECTION_POINT, MATCHER
from cluster.messages.documents import ClusterStatus, Document, MemberStatus, OperationStatus

Style = Literal["", "bold", "dim", "head", "green", "yellow", "red"]
Segment = tuple[str, Style]

CODES: dict[Style, str] = {"bold": "1", "dim": "2", "head": "7", "green": "32", "yellow": "33", "red": "31"}
FOOTER_LEAST = 3
"""Lines reserved for recent scaling operations and autoscaler decisions, if the terminal has at least TALL lines."""
TALL = 16
GAP = "  "
HELD = ("subscriptions", "sessions", "forwarded_clients")
"""Counts that `top` shows for each broker process, in addition to its rates."""


@dataclass(frozen=True)
class TopView:
    """A snapshot of the cluster for one screen."""

    at: datetime
    status: ClusterStatus
    """The document that `kittiwake status --json` prints."""
    operations: Sequence[OperationStatus] = ()
    """Recent scaling operations, oldest first."""
    decisions: Sequence[Document] = ()
    """Recent autoscaler decisions (`autoscaler.controller.Entry` as JSON), oldest first."""
    trouble: str = ""  # why the last refresh failed, if it did


@dataclass(frozen=True)
class _Row:
    layer: str
    name: str
    state: str
    pid: str
    metrics: Document
    is_layer: bool = False  # whether the row sums up a layer, instead of showing one slice
    partition: int | None = None

    @property
    def use(self) -> float:
        return load_in(self.metrics) or 0.0


@dataclass(frozen=True)
class _Column:
    """A table column. On a narrow terminal, the columns with the lowest `keep` are dropped first."""

    head: str
    keep: int
    cell: Callable[[_Row], Segment]
    left: bool = False  # left-aligned


def screen(view: TopView, width: int, height: int, *, color: bool = False) -> list[str]:
    """Render at most `height` lines of at most `width` columns, with ANSI colours if `color` is set."""
    header = [*_summary(view, width), []]
    groups = _rows(view)
    body_lines = max(height - len(header) - 1, 0)  # the table's heading takes one line
    footer = _footer(view)
    table_lines = sum(len(group) + (len(group) > 1) for group in groups)  # several slices also get a summary row
    footer_lines = max(body_lines - table_lines, min(FOOTER_LEAST, len(footer)) if height >= TALL else 0)
    footer = footer[: min(footer_lines, body_lines)]
    shown = _fitting(groups, body_lines - len(footer))
    lines = [*header, *_table(shown, width), *footer][:height]
    return [_painted(_clipped(line, width), color) for line in lines]


# Header ------------------------------------------------------------------------------------------------------------


def _summary(view: TopView, width: int) -> list[list[Segment]]:
    status, measures = view.status, view.status.get("measures")
    state = str(status.get("state", "unknown"))
    lost = status.get("lost", 0)
    title: list[Segment] = [
        ("kittiwake ", "bold"),
        (str(status.get("name", "")), "bold"),
        (": ", ""),
        (state, "green" if state == "serving" and not lost else "red"),
    ]
    if status.get("epoch") is not None:
        title.append((f", view {status['epoch']}", ""))
    if "sessions" in status:
        title.append((f", {plural(status['sessions'], 'client')}", ""))
    counters = [member.get("counters", {}) for member in status.get("members", ())]
    if sources := sum(one.get("sources", 0) for one in counters):
        wanted = sum(one.get("sources_wanted", 0) for one in counters)
        title.append((f", {plural(sources, 'source')} ({wanted:,} wanted)", ""))
    if lost:
        title.append((f", {lost} LOST", "red"))
    clock = view.at.strftime("%H:%M:%S")
    pad = width - sum(len(text) for text, _ in title) - len(clock)
    if pad > 0:
        title += [(" " * pad, ""), (clock, "dim")]
    lines = [title]
    if measures is not None:
        parts = [
            f"in {rate(measures['layers'][CONNECTION_POINT]['publications_per_s'])}/s",
            f"out {rate(measures['layers'][CONNECTION_POINT]['notifications_per_s'])}/s",
            f"latency {_quantiles(measures['notification_delay_ms'])}",
            f"subscribe {_quantiles(measures['subscribe_ack_ms'])}",
            f"match {_quantiles(measures['match_ms'])}",
            f"in flight {number(measures['books']['in_flight'])}",
        ]
        while len(parts) > 1 and len(GAP.join(parts)) > width:
            parts.pop()
        lines.append([(GAP.join(parts), "")])
        if caveat := latency_caveat(status):
            lines.append([(f"not in the latency: {caveat}", "yellow")])
        waits = {"PUBACK": measures.get("publish_ack_ms"), "queue age": measures.get("queue_age_ms")}
        if parts := [f"{name} {_quantiles(one)}" for name, one in waits.items() if one and one["count"]]:
            lines.append([(GAP.join(parts), "")])
    if (load := status.get("load")) and load["capacity_per_s"]:
        text = f"load {load['share']:.0%} of about {rate(load['capacity_per_s'])} publications/s"
        if load["saturation"] not in (None, "draining"):  # every resize is followed by that, also at a low load
            text += ", saturated"
        lines.append([(text, _use_style(load["share"]))])
    if grid := copied_grid(status):
        lines.append([(f"matchers: {grid_words(grid)}", "")])
    processes = shared_processes(status)
    if len(uses := worker_uses(status)) > 1:
        text = ", ".join(f"{uses[one]:.0%} (#{one})" for one in sorted(uses, key=lambda one: -uses[one]))
        lines.append([(f"{len(uses)} workers, in use: {text}", _use_style(max(uses.values())))])
        processes = [slices for slices in processes if "worker" not in slices[0]]
    lines += [[_shared_process(slices, len(status["members"]))] for slices in processes]
    if loads := sorted(status.get("service_loads", {}).items(), key=lambda one: -one[1]):
        text = ", ".join(f"{name} {load:.0%}" for name, load in loads)
        lines.append([(f"processes that do not scale: {text}", _use_style(loads[0][1]))])
    if view.trouble:
        lines.append([(view.trouble, "red")])
    recovery = status.get("recovery")
    if recovery is not None:
        replaced, elapsed = ", ".join(recovery["replaced"]), duration_text(recovery["for_ms"] / 1000)
        lines.append([(f"recovering {replaced}: {recovery['phase']}, since {elapsed}", "red")])
        lines += [[(f"  {name}: {why}", "red")] for name, why in recovery["troubles"].items()]
    operation = status.get("operation")
    if operation is not None and operation["state"] == "running":
        what = change_of(operation)
        moved = f"{operation['groups_moved']} of {operation['groups_minimum']} key groups moved"
        lines.append([(f"operation {operation['number']}: {what}, {moved}", "yellow")])
    return lines


def _shared_process(slices: list[MemberStatus], total: int) -> Segment:
    names = [f"{one['layer'].replace('_', ' ')} {one['slot']}" for one in slices]
    who, use = f"all {total} slices" if len(names) == total else ", ".join(names), use_of(slices)
    return f"one process, {use:.0%} in use: {who}", _use_style(use)


def _quantiles(spread: Document) -> str:
    p50, p99 = spread["p50"], spread["p99"]
    return "-" if p50 is None or p99 is None else f"p50 {_ms(p50)} p99 {_ms(p99)}"


def _ms(milliseconds: float) -> str:
    if milliseconds >= 1000:
        return f"{milliseconds / 1000:.3g} s"
    return f"{milliseconds:.3g} ms" if milliseconds >= 1 else f"{milliseconds * 1000:.0f} µs"


def number(count: float) -> str:
    """Format a count in at most six characters: `9,999`, `12.3k`, `1.23M`."""
    for limit, factor, letter in ((9999.5, 1, ""), (999.5e3, 1e3, "k"), (999.5e6, 1e6, "M"), (999.5e9, 1e9, "G")):
        if abs(count) < limit:
            return f"{count:,.0f}" if not letter else f"{count / factor:.3g}{letter}"
    return f"{count:.1e}"


def rate(per_s: float | None) -> str:
    """Format a rate like `number`, or as `-` if it is unknown."""
    return "-" if per_s is None else number(per_s)


# Table -------------------------------------------------------------------------------------------------------------


def _rows(view: TopView) -> list[list[_Row]]:
    groups: dict[str, list[_Row]] = {}
    for member in view.status.get("members", []):
        layer = member["layer"]
        counters = member.get("counters", {})
        measures = {name: counters.get(name) for name in HELD} | member.get("measures", {})
        who = f"{layer.replace('_', ' ')} {member['slot']}"
        partition = member.get("partition")
        if partition is not None and copied_grid(view.status):
            who += f", partition {partition}"
        if "worker" in member and view.status["workers"] > 1:
            who += f" (#{member['worker']})"
        row = _Row(layer, who, str(member.get("state")), str(member.get("pid", "-")), measures, partition=partition)
        groups.setdefault(layer, []).append(row)
    return list(groups.values())


def _layer_summary(rows: list[_Row], shown: int) -> _Row:
    """Combine the rows of a layer's processes into one. Utilisation is the maximum, and the other values are sums."""
    first = rows[0]
    measures: Document = {}
    for name in {name for row in rows for name in row.metrics}:
        values = [value for value in (row.metrics.get(name) for row in rows) if value is not None]
        if not values:
            measures[name] = None
        elif name in ("useful_share", "load_share"):
            measures[name] = max(values)
        elif first.layer == MATCHER and name == "publications_per_s":  # every partition receives all publications
            measures[name] = max(sum(copies) for copies in _by_partition(rows, name))
        elif first.layer == MATCHER and name == "subscriptions":  # copies hold the same subscriptions
            measures[name] = sum(max(copies) for copies in _by_partition(rows, name))
        else:
            measures[name] = sum(values)
    count = len(rows)
    who = f"{first.layer.replace('_', ' ')}s {count}" + (f", {shown} shown" if shown < count else "")
    states = {row.state for row in rows}
    state = "lost" if "lost" in states else (states.pop() if len(states) == 1 else "changing")
    return _Row(first.layer, who, state, "", measures, is_layer=True)


def _by_partition(rows: list[_Row], name: str) -> list[list[float]]:
    """Group a metric's values by matcher partition. If partitions are unknown, each matcher forms its own group."""
    groups: dict[int | None, list[float]] = {}
    for row in rows:
        groups.setdefault(row.partition, []).append(row.metrics.get(name) or 0)
    apart = groups.pop(None, [])
    return list(groups.values()) or [[value] for value in apart]


def _fitting(groups: list[list[_Row]], space: int) -> list[_Row]:
    """Select the rows that fit on screen, preferring layer summaries, then lost processes, then the busiest ones."""
    needed = sum(len(group) + (len(group) > 1) for group in groups)
    busiest = sorted((row for group in groups for row in group), key=lambda row: (row.state != "lost", -row.use))
    chosen = {id(row) for row in busiest}
    if needed > space:
        singles = [row for group in groups if len(group) == 1 for row in group]
        left = max(space - len(groups), 0)  # each layer takes one line: its summary, or its only slice
        chosen = {id(row) for row in singles}
        chosen |= {id(row) for row in [row for row in busiest if id(row) not in chosen][:left]}
    rows: list[_Row] = []
    for group in groups:
        shown = [row for row in group if id(row) in chosen]
        if len(group) > 1:
            rows.append(_layer_summary(group, len(shown)))
        rows += shown
    return rows[:space] if space > 0 else []


def _bar(use: float) -> str:
    return ("█" * round(10 * min(max(use, 0.0), 1.0))).ljust(10, "░")


def _use_style(use: float) -> Style:
    if use > OVERLOADED:
        return "red"
    return "yellow" if use > BUSY else ""


def _state(row: _Row) -> Segment:
    return row.state, "" if row.state == "serving" else ("red" if row.state == "lost" else "yellow")


def _share(row: _Row) -> Segment:
    share = load_in(row.metrics)
    return "-" if share is None else f"{share:.0%}", _use_style(row.use)


def _counted(name: str) -> Callable[[_Row], Segment]:
    def cell(row: _Row) -> Segment:
        value = row.metrics.get(name)
        return "" if value is None else number(value), ""

    return cell


def _clients(row: _Row) -> Segment:
    text, style = _counted("sessions")(row)
    forwarded = row.metrics.get("forwarded_clients")
    return f"{text} +{number(forwarded)} fwd" if forwarded else text, style


def _memory(row: _Row) -> Segment:
    value = row.metrics.get("resident_bytes")
    return "" if not value else size_text(value), ""


COLUMNS = (
    _Column("SLICE", 9, lambda row: (row.name, "bold") if row.is_layer else (f" {row.name}", ""), True),
    _Column("STATE", 6, _state, True),
    _Column("IN USE", 8, _share),
    _Column("", 3, lambda row: (_bar(row.use), _use_style(row.use)), True),
    _Column("PUBL/S", 7, _counted("publications_per_s")),
    _Column("NOTIF/S", 4, _counted("notifications_per_s")),
    _Column("BACKLOG", 6, _counted("backlog_messages")),
    _Column("SUBSCR", 5, _counted("subscriptions")),
    _Column("CLIENTS", 5, _clients),
    _Column("MEMORY", 3, _memory),
    _Column("PID", 1, lambda row: (row.pid, "dim")),
)


def _table(rows: Sequence[_Row], width: int) -> list[list[Segment]]:
    cells = [[column.cell(row) for column in COLUMNS] for row in rows]
    widths = [max([len(column.head), *(len(row[index][0]) for row in cells)]) for index, column in enumerate(COLUMNS)]
    visible = list(range(len(COLUMNS)))
    while len(visible) > 1 and sum(widths[index] + len(GAP) for index in visible) - len(GAP) > width:
        visible.remove(min(visible, key=lambda index: COLUMNS[index].keep))

    def line(texts: list[Segment]) -> list[Segment]:
        segments: list[Segment] = []
        for index in visible:
            text, style = texts[index]
            padded = text.ljust(widths[index]) if COLUMNS[index].left else text.rjust(widths[index])
            segments += [(padded, style), (GAP, "")]
        return segments[:-1]

    head = "".join(text for text, _ in line([(column.head, "") for column in COLUMNS]))
    return [[(head.ljust(width), "head")], *(line(row) for row in cells)]


# Footer ------------------------------------------------------------------------------------------------------------


def _section(title: str, texts: list[Segment]) -> list[list[Segment]]:
    return [[], [(title, "bold")], *([text] for text in texts)] if texts else []


def _footer(view: TopView) -> list[list[Segment]]:
    decisions = [_decision(entry) for entry in reversed(view.decisions)]
    changes = [_operation(operation) for operation in reversed(view.operations)]
    return _section("decisions", decisions) + _section("changes", changes)


def _decision(entry: Document) -> Segment:
    """Format an autoscaler decision as a line such as `12:31:05 matcher 2 -> 3, done`."""
    decision = entry["decision"]
    at = datetime.fromtimestamp(decision["at_s"]).strftime("%H:%M:%S")
    layers = {one["layer"]: one for one in decision.get("layers", ())}
    steps = []
    for layer, target in decision.get("targets", {}).items():
        one = layers.get(layer, {})
        grid = grid_change(one.get("grid"), one.get("target_grid"))
        steps.append(f"{layer} {one.get('size', '?')} -> {target}{grid}")
    if not steps:
        return f" {at} {'held: ' + decision['held'] if decision.get('held') else 'stays'}", "dim"
    outcome = ", ".join(filter(None, [*steps, entry.get("outcome", ""), entry.get("reason", "")]))
    return f" {at} {outcome}", ""


def _operation(operation: OperationStatus) -> Segment:
    state = operation["state"]
    text = f" {operation['number']} {change_of(operation)}: {state}"
    text += f" in {duration_text(operation['duration_ms'] / 1000)}" if state != "running" else ""
    return text + (f"; {reason}" if (reason := reason_of(operation)) else ""), "red" if state == "aborted" else ""


# Terminal output ---------------------------------------------------------------------------------------------------


def _clipped(line: list[Segment], width: int) -> list[Segment]:
    """Truncate a line to the width, ending it with an ellipsis."""
    if sum(len(text) for text, _ in line) <= width:
        return line
    cut: list[Segment] = []
    left = max(width - 1, 0)
    for text, style in line:
        cut.append((text[:left], style))
        left -= len(text[:left])
    return [*cut, ("…"[:width], "dim")]


def _painted(line: list[Segment], color: bool) -> str:
    if not color:
        return "".join(text for text, _ in line).rstrip()
    return "".join(f"\x1b[{CODES[style]}m{text}\x1b[0m" if style in CODES and text else text for text, style in line)
