"""Draws a Grafana dashboard with matplotlib, keeping its layout and panel types."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import pairwise
from typing import Any

import matplotlib.dates
from matplotlib.axes import Axes
from matplotlib.colors import PowerNorm
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter, NullFormatter

from configs.grafana.rendering.prometheus import Series
from configs.grafana.rendering.units import shown

_dates: Any = matplotlib.dates  # matplotlib.dates has no type annotations

COLUMN_INCHES, ROW_INCHES = 0.75, 0.42
"""The size of one cell of Grafana's grid."""
GRID_COLUMNS, TITLE_ROWS = 24, 2
LEGEND_MAX = 12
COLORS = {
    "green": "#3a8f4f",
    "yellow": "#c9a100",
    "orange": "#d97706",
    "red": "#c0322b",
    "blue": "#3b74b8",
    "text": "#222222",
}

Document = Mapping[str, Any]
Mark = tuple[str, str, Series]  # an annotation's name, colour and samples


@dataclass(frozen=True)
class Answer:
    """The result of one query, with its legend template."""

    legend: str
    series: tuple[Series, ...]

    def named(self) -> list[tuple[str, Series]]:
        return [(one.name(self.legend), one) for one in self.series]


def draw(
    board: Document,
    answers: Sequence[tuple[Document, Sequence[Answer]]],
    marks: Sequence[Mark],
    window: tuple[float, float],
) -> Figure:
    """Draw a dashboard for the time range `window`, given in Unix seconds."""
    rows = max(panel["gridPos"]["y"] + panel["gridPos"]["h"] for panel in board["panels"]) + TITLE_ROWS
    width, height = GRID_COLUMNS * COLUMN_INCHES, rows * ROW_INCHES
    figure = Figure(figsize=(width, height), dpi=80, facecolor="white")
    until = datetime.fromtimestamp(window[1], UTC)
    figure.text(0.01, 1 - 0.8 / rows, f"{board['title']}, until {until:%Y-%m-%d %H:%M:%S} UTC", size=15, weight="bold")
    for row in board["panels"]:
        if row["type"] == "row":
            figure.text(0.01, 1 - (row["gridPos"]["y"] + 2.7) / rows, row["title"], size=13, color=COLORS["blue"])
    for panel, answered in answers:
        place = panel["gridPos"]
        # Positions are fractions of the figure. The margins are in inches across, and in grid rows down.
        left, top = place["x"] / GRID_COLUMNS + 0.6 / width, (place["y"] + TITLE_ROWS + 1.1) / rows
        size = (place["w"] / GRID_COLUMNS - 0.9 / width, (place["h"] - 2.1) / rows)
        axes = figure.add_axes((left, 1 - top - size[1], *size))
        axes.set_title(panel["title"], size=10, loc="left")
        named = [pair for answer in answered for pair in answer.named()]
        if all(math.isnan(value) for _, one in named for value in one.values):
            _draw_no_data(axes, panel)
            continue
        match panel["type"]:
            case "timeseries":
                _draw_lines(axes, panel, named, marks, window)
            case "heatmap":
                _draw_heatmap(axes, panel, named, window)
            case "stat":
                _draw_stat(axes, panel, named)
            case other:
                raise ValueError(f"panel {panel['title']!r} is of type {other!r}, which is not drawn")
        _fit_labels(axes, place["x"] / GRID_COLUMNS + 0.1 / width, figure.bbox.width)
    return figure


def _fit_labels(axes: Axes, left: float, figure_pixels: float) -> None:
    """Narrow a chart so that its y-axis labels start at `left`, a fraction of the figure's width, or further right."""
    labels = axes.yaxis.get_tightbbox()
    if labels is not None and (excess := left - labels.x0 / figure_pixels) > 0:
        box = axes.get_position()
        axes.set_position((box.x0 + excess, box.y0, box.width - excess, box.height))


def defaults(panel: Document) -> Document:
    """Return the panel's default field settings."""
    found: Document = panel.get("fieldConfig", {}).get("defaults", {})
    return found


def color_of(panel: Document, value: float) -> str:
    """Return the colour that the panel's thresholds give a value."""
    color = "text"
    for step in defaults(panel).get("thresholds", {}).get("steps", []):
        if step["value"] is None or value >= step["value"]:
            color = step["color"]
    return COLORS.get(color, COLORS["text"])


def _date(seconds: float) -> float:
    return float(_dates.date2num(datetime.fromtimestamp(seconds, UTC)))


def _time_axis(axes: Axes, window: tuple[float, float]) -> None:
    axes.set_xlim(_date(window[0]), _date(window[1]))
    axes.xaxis.set_major_locator(_dates.AutoDateLocator(minticks=3, maxticks=7))
    axes.xaxis.set_major_formatter(_dates.DateFormatter("%H:%M:%S", tz=UTC))
    axes.tick_params(labelsize=8)


def _draw_no_data(axes: Axes, panel: Document) -> None:
    axes.set_xticks([])
    axes.set_yticks([])
    axes.text(0.5, 0.5, defaults(panel).get("noValue", "no data"), ha="center", va="center", color="#777777")


def _draw_lines(
    axes: Axes, panel: Document, named: Sequence[tuple[str, Series]], marks: Sequence[Mark], window: tuple[float, float]
) -> None:
    settings = defaults(panel)
    custom, unit = settings.get("custom", {}), settings.get("unit", "short")
    style = "steps-post" if custom.get("lineInterpolation") == "stepAfter" else "default"
    if custom.get("stacking", {}).get("mode") == "normal":
        # Stacked series need the same times, so a missing sample counts as zero.
        times = sorted({time for _, one in named for time in one.times})
        known = [dict(zip(one.times, one.values, strict=True)) for _, one in named]
        heights = [[_number_or_0(points.get(time)) for time in times] for points in known]
        axes.stackplot(
            [_date(time) for time in times],
            heights,
            labels=[name for name, _ in named],
            alpha=0.6,
            step="post" if style == "steps-post" else None,
        )
    else:
        for name, one in named:
            # A line through so few samples may be invisible, so they get markers.
            point = "." if len(one.times) < 3 else ""
            times, values = _with_holes(one)
            axes.plot([_date(time) for time in times], values, label=name, linewidth=1.2, marker=point, drawstyle=style)
    if custom.get("scaleDistribution", {}).get("type") == "log":
        axes.set_yscale("log")
    elif "min" in settings:
        axes.set_ylim(bottom=settings["min"])
    if "max" in settings:
        axes.set_ylim(top=settings["max"])
    low, high = axes.get_ylim()
    for step in settings.get("thresholds", {}).get("steps", []):
        if step["value"] is not None and low <= step["value"] <= high:
            axes.axhline(step["value"], color=COLORS.get(step["color"], "grey"), linestyle="--", linewidth=0.9)
    for _, color, one in marks:
        for time in _beginnings(one.times):
            axes.axvline(_date(time), color=COLORS.get(color, color), linewidth=0.8, alpha=0.5)
    axes.yaxis.set_major_formatter(FuncFormatter(lambda value, _: shown(value, unit)))
    axes.yaxis.set_minor_formatter(NullFormatter() if high > 10 * low else axes.yaxis.get_major_formatter())
    axes.grid(alpha=0.25)
    if 0 < len(named) <= LEGEND_MAX:
        axes.legend(fontsize=7, loc="upper left", framealpha=0.6)
    _time_axis(axes, window)


def _with_holes(series: Series) -> tuple[list[float], list[float]]:
    """Return a series' times and values with a NaN in each gap, so that the plotted line breaks there."""
    step = min((later - time for time, later in pairwise(series.times)), default=0.0)
    times, values = list(series.times[:1]), list(series.values[:1])
    for (time, later), value in zip(pairwise(series.times), series.values[1:], strict=True):
        if later - time > 1.5 * step:
            times.append(time + step)
            values.append(math.nan)
        times.append(later)
        values.append(value)
    return times, values


def _beginnings(times: Sequence[float]) -> list[float]:
    """Return the start of each run of consecutive samples, so that a lasting annotation is drawn only once."""
    step = min((later - time for time, later in pairwise(times)), default=0.0)
    return [*times[:1], *(later for time, later in pairwise(times) if later - time > 1.5 * step)]


def _number_or_0(value: float | None) -> float:
    return 0.0 if value is None or math.isnan(value) else value


def _draw_heatmap(
    axes: Axes, panel: Document, named: Sequence[tuple[str, Series]], window: tuple[float, float]
) -> None:
    """Draw a histogram over time, converting its cumulative buckets to per-bucket counts."""
    unit = panel.get("options", {}).get("yAxis", {}).get("unit") or defaults(panel).get("unit", "short")
    rows = sorted(((float(one.labels["le"].replace("+Inf", "inf")), one) for _, one in named), key=lambda row: row[0])
    times = sorted({time for _, one in rows for time in one.times})
    below = dict.fromkeys(times, 0.0)
    cells = []
    for _, one in rows:
        points = dict(zip(one.times, one.values, strict=True))
        upto = {time: max(_number_or_0(points.get(time)), below[time]) for time in times}
        cells.append([upto[time] - below[time] or math.nan for time in times])
        below = upto
    if len(times) > 1:
        step = times[1] - times[0]
        edges = [_date(time - step) for time in times] + [_date(times[-1])]
        highest = max((value for row in cells for value in row if not math.isnan(value)), default=1.0)
        norm = PowerNorm(0.5, vmin=0, vmax=highest)
        axes.pcolormesh(edges, range(len(rows) + 1), cells, cmap="Oranges", norm=norm)
    every = 1 + len(rows) // LEGEND_MAX
    places = range(1, len(rows) + 1)
    axes.set_yticks(places[::every], [shown(bound, unit) for bound, _ in rows[::every]], fontsize=7)
    _time_axis(axes, window)


def _draw_stat(axes: Axes, panel: Document, named: Sequence[tuple[str, Series]]) -> None:
    axes.set_xticks([])
    axes.set_yticks([])
    settings = defaults(panel)
    unit = settings.get("unit", "short")
    for place, (name, one) in enumerate(named[:4]):
        value = next((value for value in reversed(one.values) if not math.isnan(value)), math.nan)
        middle = 1 - (place + 0.5) / min(len(named), 4)
        size = 24 if len(named) == 1 else 13
        if "decimals" in settings:
            value = round(value, settings["decimals"]) if math.isfinite(value) else value
        text = shown(value, unit) if len(named) == 1 else f"{name}: {shown(value, unit)}"
        axes.text(0.5, middle, text, ha="center", va="center", size=size, color=color_of(panel, value))
