"""Plots autoscaler runs side by side: load, layer sizes and latency over time. Predicted intervals are shaded.

Used by `kittiwake autoscaler replay`.
"""

from collections.abc import Sequence
from pathlib import Path

from autoscaler.inputs.signals import LAYERS
from autoscaler.simulation.replay import Point, ReplayResult

COLOURS = dict(zip(LAYERS, ("#7a7a7a", "#2a7f9e", "#b02a2a", "#3f8f3f"), strict=True))
UNITS = (  # for the time axis: the shortest span that uses a unit, the unit's seconds, and its name
    (3 * 86_400.0, 86_400.0, "days"),
    (3 * 3600.0, 3600.0, "hours"),
    (300.0, 60.0, "minutes"),
    (0.0, 1.0, "seconds"),
)
LEAST_MS = 0.5


def draw(runs: Sequence[ReplayResult], path: Path | str, *, target_ms: float | None = None) -> None:
    """Write the plot to `path`, in the format given by its extension.

    Args:
        target_ms: The latency objective, drawn as a horizontal line.

    Raises:
        OSError: The file cannot be written.
        ValueError: The extension is unknown, or there is no data.
    """
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    runs = [run for run in runs if run.points]
    if not runs:
        raise ValueError("there is nothing to draw")
    first = min(run.points[0].at_s for run in runs)
    span = max(run.points[-1].at_s for run in runs) - first
    unit, word = next((unit, word) for least, unit, word in UNITS if span >= least)
    figure, axes = pyplot.subplots(
        3, len(runs), figsize=(1.5 + 4.5 * len(runs), 7.5), sharex="all", sharey="row", squeeze=False
    )
    try:
        for column, run in enumerate(runs):
            load, sizes, delay = (axes[row][column] for row in range(3))
            at = [(point.at_s - first) / unit for point in run.points]
            for axis in (load, sizes, delay):
                for begin, end in predicted_spans(run.points):
                    axis.axvspan((begin - first) / unit, (end - first) / unit, color="0.94", linewidth=0)
            load.plot(at, [_or_gap(point.rate) for point in run.points], color="#1f4e9c", linewidth=1)
            for place, layer in enumerate(LAYERS):
                # Offset the lines slightly, so that layers of equal size do not hide each other.
                counts = [point.sizes[layer] + 0.06 * (place - 1.5) for point in run.points]
                sizes.step(at, counts, where="post", color=COLOURS[layer], linewidth=1.3, label=layer.replace("_", " "))
            # Raise latencies to LEAST_MS, because a logarithmic axis has no zero. Keep NaN, which is drawn as a gap.
            latencies = (_or_gap(point.p99_ms) for point in run.points)
            p99 = [LEAST_MS if value < LEAST_MS else value for value in latencies]
            delay.plot(at, p99, color="#1f4e9c", linewidth=1, label="p99")
            if target_ms is not None:
                delay.axhline(target_ms, color="#b02a2a", linewidth=0.8, linestyle=":", label="target")
            delay.set_yscale("log")
            delay.set_xlabel(word)
            load.set_title(run.name)
        axes[0][0].set_ylabel("publications per second")
        axes[0][0].set_ylim(bottom=0)
        axes[1][0].set_ylabel("slices")
        axes[1][0].set_ylim(bottom=0)
        axes[2][0].set_ylabel("latency, ms")
        axes[1][0].legend(loc="upper left", fontsize=8)
        axes[2][0].legend(loc="upper left", fontsize=8)
        shaded = "shaded: predicted" if any(point.predicted for run in runs for point in run.points) else ""
        figure.suptitle(shaded, fontsize=10)
        figure.tight_layout()
        figure.savefig(path, dpi=110)
    finally:
        pyplot.close(figure)


def predicted_spans(points: Sequence[Point]) -> list[tuple[float, float]]:
    """Return the (start, end) intervals, in Unix seconds, whose values are predicted rather than measured."""
    spans: list[tuple[float, float]] = []
    begin: float | None = None
    for point in points:
        if point.predicted and begin is None:
            begin = point.at_s
        elif not point.predicted and begin is not None:
            spans.append((begin, point.at_s))
            begin = None
    if begin is not None:
        spans.append((begin, points[-1].at_s))
    return spans


def _or_gap(value: float | None) -> float:
    return float("nan") if value is None else value
