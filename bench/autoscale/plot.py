"""Draw the load, the workers and the latency of runs of `bench.autoscale`, one beside the other.

python -m bench.autoscale.plot devices.png "default settings=runs/step-1" "workers.yaml=policy/step-1"
"""

import argparse
import json
from collections.abc import Mapping, Sequence
from pathlib import Path

from bench.autoscale.results import OBJECTIVE_MS, Row


def draw(runs: Mapping[str, Sequence[Row]], path: Path) -> None:
    """Draw the timelines of runs with the same shape, by their labels."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7, 6), dpi=130, layout="constrained")
    load, workers, latency = figure.subplots(3, sharex=True)
    longest = max(runs.values(), key=len)
    load.plot([row["s"] for row in longest], [row["offered"] for row in longest], "k--", linewidth=1, label="offered")
    for label, rows in runs.items():
        seconds = [row["s"] for row in rows]
        load.plot(seconds, [row["acked"] for row in rows], label=label)
        workers.step(seconds, [row["workers"] for row in rows], where="post")
        latency.plot(seconds, [row["p99_ms"] and row["p99_ms"] / 1000 for row in rows])
    latency.axhline(OBJECTIVE_MS / 1000, color="black", linestyle=":", linewidth=1)
    load.set(ylabel="acknowledged\nreadings/s", ylim=(0, None))
    workers.set(ylabel="workers", ylim=(0, None))
    workers.yaxis.get_major_locator().set_params(integer=True)
    latency.set(ylabel="p99 latency, s", yscale="log", xlabel="seconds")
    latency.yaxis.set_major_formatter("{x:g}")
    figure.legend(loc="outside upper center", ncols=3, frameon=False)
    for axes in figure.axes:
        axes.grid(alpha=0.3)
    figure.savefig(path)


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        "bench.autoscale.plot", None, __doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("image", type=Path)
    parser.add_argument("runs", nargs="+", metavar="LABEL=FOLDER", help="the folder that has a run's result.json")
    options = parser.parse_args(arguments)
    folders = {label or folder: Path(folder) for label, _, folder in (one.rpartition("=") for one in options.runs)}
    draw(
        {label: json.loads((one / "result.json").read_text())["rows"] for label, one in folders.items()}, options.image
    )


if __name__ == "__main__":
    main()
