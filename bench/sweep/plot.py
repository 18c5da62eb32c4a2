"""Plots throughput by cluster size, in six panels that correspond to figures 7 to 12 of the E-SilboPS paper."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from bench.sweep.report import Results
from bench.sweep.size import Size, parse_size

type Sweeps = Mapping[int, Results]
"""Results by number of subscriptions."""


def draw(document: Mapping[str, Any], path: Path) -> None:
    """Save the plot to `path`. The panel for figure 8 needs sizes that differ only in their exit points."""
    from matplotlib.figure import Figure

    sweeps = dict(sorted((int(count), one["sizes"]) for count, one in document["by_subscriptions"].items()))
    sizes = [parse_size(name) for name in document["sizes"]]
    figure = Figure(figsize=(16, 9), layout="constrained")
    figure.suptitle(f"{document['workload']}: {document['result']}")
    axes = list(figure.subplots(2, 3).flat)
    _by_subscriptions(axes[0], sweeps, sizes, "publications_per_second")
    axes[0].set(title="Figure 7: throughput", ylabel="publications a second", yscale="log")
    _by_exit_points(axes[1], sweeps, sizes)
    axes[1].set(title="Figure 8: more exit points (filled) against fewer", ylabel="speed-up")
    _by_subscriptions(axes[2], sweeps, sizes, "speedup")
    axes[2].set(title="Figure 9: speed-up", ylabel=f"speed-up over {sizes[0].name}")
    _by_matchers(axes[3], sweeps, sizes)
    axes[3].set(title="Figure 10: speed-up by matchers", xlabel="matcher processes", ylabel="speed-up")
    _by_size(axes[4], sweeps, sizes, "efficiency")
    axes[4].set(title="Figure 11: efficiency", ylabel="speed-up / greatest growth of a layer")
    _by_size(axes[5], sweeps, [size for size in sizes if size.growth(sizes[0]) > 1], "karp_flatt")
    axes[5].set(title="Figure 12: Karp-Flatt metric", ylabel="serial fraction")
    for panel in axes:
        panel.grid(alpha=0.3)
        if panel.lines:
            panel.legend(fontsize=7, ncols=2)
        else:
            panel.text(0.5, 0.5, "no such sizes in this sweep", ha="center", transform=panel.transAxes)
    figure.savefig(path, dpi=90)


def _by_subscriptions(panel: Any, sweeps: Sweeps, sizes: Sequence[Size], key: str, **style: str) -> None:
    for size in sizes:
        values = [results[size.name][key] for results in sweeps.values()]
        line = "--" if size.partitions > 1 else "-"
        panel.plot(list(sweeps), values, marker="o", linestyle=line, label=size.name, **style)
    panel.set(xscale="log", xlabel="subscriptions")


def _by_exit_points(panel: Any, sweeps: Sweeps, sizes: Sequence[Size]) -> None:
    alike: defaultdict[str, list[Size]] = defaultdict(list)
    for size in sorted(sizes, key=lambda size: size.exit_points):
        alike[size.name.rpartition("-")[0]].append(size)
    for at, group in enumerate(group for group in alike.values() if len(group) > 1):
        _by_subscriptions(panel, sweeps, group[:1], "speedup", color=f"C{at}", markerfacecolor="white")
        _by_subscriptions(panel, sweeps, group[-1:], "speedup", color=f"C{at}")


def _by_matchers(panel: Any, sweeps: Sweeps, sizes: Sequence[Size]) -> None:
    """Draw a line for each way to scale out: more matcher copies, more partitions, and all layers together."""
    first = sizes[0]
    others = (first.connection_points, first.access_points, first.exit_points)
    beside = [one for one in sizes if (one.connection_points, one.access_points, one.exit_points) == others]
    ways = [
        ("copies", "-", [one for one in beside if one.partitions == 1]),
        ("partitions", "--", [one for one in beside if one.copies == 1]),
        ("all layers", ":", [one for one in sizes if len(set(one.name.split("-"))) == 1]),
    ]
    for at, (count, results) in enumerate(sweeps.items()):
        for way, line, own in ways:
            if len(own) > 1:
                points = sorted((size.matchers, results[size.name]["speedup"]) for size in own)
                style = {"marker": "o", "linestyle": line, "color": f"C{at}"}
                panel.plot(*zip(*points, strict=True), label=f"{way}, {count:,}", **style)


def _by_size(panel: Any, sweeps: Sweeps, sizes: Sequence[Size], key: str) -> None:
    names = [size.name for size in sorted(sizes, key=lambda size: size.slices)]
    if names:
        for count, results in sweeps.items():
            panel.plot(names, [results[name][key] for name in names], marker="o", label=f"{count:,} subscriptions")
        panel.tick_params(axis="x", labelrotation=45)
