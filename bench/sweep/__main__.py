"""Measure throughput for several cluster sizes, and find the layer that limits each."""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import msgspec

import bench.sweep
from bench.common.environment import environment
from bench.sweep.clients import FRAME, SweepError
from bench.sweep.load import make_load
from bench.sweep.plot import draw
from bench.sweep.report import compare, label, summarise, table
from bench.sweep.size import Size, parse_size
from bench.sweep.trial import Round, Trial
from bench.sweep.worker import ROOT, Worker
from bench.workloads import NAMES
from cluster.helpers.resources import whole_cores
from cluster.messages import SUBSCRIPTION_BITS

SIZES = ("1-1-1-1", "1-1-8-1", "1-1-8x1-1", "2-2-2-2", "8-8-8-8")


def _size(text: str) -> Size:
    try:
        return parse_size(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _positive(text: str) -> int:
    if not text.isdecimal() or not int(text):
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive whole number")
    return int(text)


def options_of(arguments: Sequence[str] | None, cores: int) -> argparse.Namespace:
    """Parse the command line, and choose the default method and CPU share for the given number of cores."""
    parser = argparse.ArgumentParser(
        "python -m bench.sweep", description=bench.sweep.__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--workload", choices=NAMES, default="geofence")
    add("--sizes", type=_size, nargs="+", default=list(map(parse_size, SIZES)), help="the first is the reference")
    add("--subscriptions", type=_positive, nargs="+", default=[100_000], help="the JSON key `sizes` describes the last")
    add("--publishers", type=_positive, default=64, help="1 for one fast publisher")
    add("--subscribers", type=_positive, default=16, help="1 for one large subscriber")
    add("--method", choices=("projected", "processes"))
    add("--share", type=float, help="fraction of a core per process (default: as much as fits the machine)")
    add("--rounds", type=_positive, default=5, help="measured rounds, after one warm-up round")
    add("--publications", type=_positive, default=16_384, help="publications per round with --method projected")
    add("--seconds", type=float, default=4.0, help="length of a round with --method processes")
    add("--frames", type=_positive, default=16, help=f"distinct frames, of {FRAME} publications each")
    add("--baseline", type=Path, metavar="DIR", help="another checkout to measure in the same run")
    add("--baseline-sizes", type=_size, nargs="+", help="by default the first of --sizes")
    add("--plot", type=Path, metavar="FILE", help="draw figures 7 to 12 of the E-SilboPS paper")
    add("--json", action="store_true")
    options = parser.parse_args(arguments)
    if options.baseline is None and options.baseline_sizes:
        parser.error("--baseline-sizes needs --baseline")
    if options.baseline is not None and not (options.baseline / "cluster" / "role.py").is_file():
        parser.error(f"--baseline: {options.baseline} is not a checkout of Kittiwake")
    if options.share is not None and (not 0 < options.share <= 1 or options.method == "projected"):
        parser.error("--share must be above 0 and at most 1, and applies to --method processes")
    if not 0 < options.seconds < float("inf"):
        parser.error("--seconds must be positive")
    if max(options.subscriptions) > options.subscribers << SUBSCRIPTION_BITS:
        parser.error(f"a subscriber has at most {1 << SUBSCRIPTION_BITS} subscriptions")
    if options.plot is not None and not options.plot.parent.is_dir():
        parser.error(f"--plot: there is no directory {options.plot.parent}")
    options.baseline_sizes = [] if options.baseline is None else options.baseline_sizes or options.sizes[:1]
    # One core is left for the load generator, the coordinator and the throttle.
    share = min(max(cores - 1, 0.5) / max(size.slices for size in options.sizes + options.baseline_sizes), 1.0)
    options.method = options.method or ("processes" if share == 1 or options.share else "projected")
    options.share = 1.0 if options.method == "projected" else options.share or round(share, 4)
    return options


def sweep(options: argparse.Namespace, subscriptions: int) -> dict[str, Any]:
    """Measure the throughput of all cluster sizes with one number of subscriptions. Raises SweepError."""
    settings = (options.method, options.publishers, options.subscribers, options.publications, options.seconds)
    groups = {"sizes": (ROOT, options.sizes)}
    if options.baseline is not None:
        groups = {"baseline": (options.baseline.resolve(), options.baseline_sizes)} | groups
    rounds: dict[str, dict[Size, list[Round]]] = {group: {} for group in groups}
    with ExitStack() as stack:
        load = Path(stack.enter_context(tempfile.TemporaryDirectory())) / "load"
        load.write_bytes(msgspec.msgpack.encode(make_load(options.workload, subscriptions, options.frames * FRAME)))
        workers: list[tuple[Worker, list[Round]]] = []
        for group, (checkout, sizes) in groups.items():
            for size in dict.fromkeys(sizes):
                worker = stack.enter_context(closing(Worker(Trial(size, *settings, options.share), checkout, load)))
                workers.append((worker, rounds[group].setdefault(size, [])))
                if len(workers) >= whole_cores():
                    workers[-whole_cores()][0].wait()  # as many start at once as there are cores
        for worker, _ in workers:
            worker.wait()
        for worker, _ in workers:
            worker.round()
        for worker, measured in workers * options.rounds:
            measured.append(worker.round())
    results = {group: summarise(own) for group, own in rounds.items()}
    compare(results["sizes"], results.get("baseline", {}))
    return results


def main(arguments: Sequence[str] | None = None) -> None:
    options = options_of(arguments, whole_cores())
    try:
        sweeps = {str(count): sweep(options, count) for count in options.subscriptions}
    except SweepError as error:
        sys.exit(f"bench.sweep: {error}")
    document = {
        "workload": options.workload,
        "method": options.method,
        "result": label(options.method, options.share),
        "share": options.share,
        "publishers": options.publishers,
        "subscribers": options.subscribers,
        "rounds": options.rounds,
        "subscriptions": options.subscriptions[-1],
        **sweeps[str(options.subscriptions[-1])],
        "by_subscriptions": sweeps,
        "environment": environment(),
    }
    print(json.dumps(document) if options.json else table(document))
    if options.plot is not None:
        draw(document, options.plot)


if __name__ == "__main__":
    main()
