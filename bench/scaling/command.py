"""Measure how publishers and subscribers are affected while a layer grows, shrinks or is replaced.

    uv run python -m bench.scaling --from 1-1-1 --to 1-3-1 --strategy waves --strategy all_at_once --plot a.png
    uv run python -m bench.scaling --spares 2 --baseline ../older-checkout --rounds 3

This repeats the E-SilboPS paper's experiment, with an open-loop load. A size is written as [connection points-]access
points-matchers-exit points, and `3x2` means three matchers with two copies each. Each subscribe request of
`--subscribe-rate` is followed by an unsubscribe one second later.

The paper's protocol pauses matching during a change. It reports a pause of 490 ms and a flush of 98 ms on four cores.

Latency is reported before, during and after the change, by scheduled send time. The time during the change is split
into `start` (starting processes) and `moving`. `longest_gap_ms` is the longest pause in deliveries while a notification
was due. The exit status is 1 if any delivery was incorrect, the change did not complete, or `trouble` lists a problem,
such as a slice being declared dead.
"""

import argparse
import asyncio
import contextlib
import json
import re
import sys
from pathlib import Path
from typing import Any

from bench import workloads
from bench.common.brokers import is_checkout
from bench.common.measurements import Span, spans
from bench.scaling import plot as scaling_plot
from bench.scaling.report import Deliveries, all_results, deliveries, failed
from bench.scaling.rounds import alternate, summary
from bench.scaling.run import LAYERS, Change, Observed, Slices, drive, prepare_workload
from bench.scaling.table import comparison
from cluster.config import STRATEGIES


def slices(text: str) -> Slices:
    """Parse layer sizes such as `1-3-1`: access points, matchers and exit points.

    An optional leading number counts connection points. `3x2` means three matcher partitions with two copies each.
    """
    found = re.fullmatch("(?:{0}-)?{0}-{0}(?:x{0})?-{0}".format(r"([1-9]\d?)"), text)
    if found is None:
        raise argparse.ArgumentTypeError(f"{text!r} is not three or four numbers from 1, such as 1-3-1 or 1-3x2-1")
    *counts, copies, exit_points = (int(count or 1) for count in found.groups())
    return dict(zip(LAYERS, [*counts, exit_points], strict=True)) | {"matcher_copies": copies}


def slices_text(sizes: Slices) -> str:
    """Format layer sizes in the command line's notation, such as `1-3-1`."""
    copies = f"x{sizes['matcher_copies']}" if sizes["matcher_copies"] > 1 else ""
    return "-".join(f"{sizes[layer]}{copies if layer == 'matchers' else ''}" for layer in LAYERS)


def _comparison_parser() -> argparse.ArgumentParser:
    """Return the parser of the options that are not passed on to the single runs of a comparison."""
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--baseline", type=Path, metavar="CHECKOUT", help="alternate with another checkout")
    parser.add_argument("--rounds", type=int, default=3, help="runs of each checkout, with --baseline")
    return parser


def _parser() -> argparse.ArgumentParser:
    description = (__doc__ or "").partition("\n")[0]
    parser = argparse.ArgumentParser(prog="bench.scaling", description=description, parents=[_comparison_parser()])
    parser.add_argument("--from", dest="start", type=slices, default="1-1-1", metavar="[CP-]AP-M-EP")
    parser.add_argument("--to", dest="goal", type=slices, default="1-3-1", metavar="[CP-]AP-M-EP")
    parser.add_argument("--replace", metavar="LAYER", help="also replace the lowest slot of this layer, e.g. matcher")
    parser.add_argument("--workload", choices=workloads.NAMES, default="geofence")
    parser.add_argument("--subscriptions", type=int, default=100_000, help="number of permanent subscriptions")
    parser.add_argument("--clients", type=int, default=10, help="subscriber connections")
    parser.add_argument("--publishers", type=int, default=4, help="publisher connections")
    parser.add_argument("--publish-rate", type=float, default=2000.0, help="publications per second")
    parser.add_argument("--subscribe-rate", type=float, default=1000.0, help="subscribe requests per second")
    parser.add_argument(
        "--strategy", action="append", choices=STRATEGIES, help="default: waves; repeat to compare strategies"
    )
    parser.add_argument("--spares", type=int, default=0, help="ray.spares: processes started in advance")
    parser.add_argument("--seconds-before", type=float, default=5.0)
    parser.add_argument("--seconds-after", type=float, default=5.0)
    parser.add_argument("--timeout", type=float, default=120.0, help="seconds that one change may take")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--plot", type=Path, metavar="FILE.png", help="plot throughput and latency over time")
    parser.add_argument("--json", action="store_true", help="print one JSON object per change")
    return parser


def change_of(options: argparse.Namespace) -> Change:
    """Return the scaling operation that the options request. Raises SystemExit if they request none."""
    target = {layer: count for layer, count in options.goal.items() if count != options.start[layer]}
    if not target and options.replace is None:
        raise SystemExit("bench.scaling: --from and --to are the same and nothing is to be replaced")
    name = " ".join(f"{layer} {options.start[layer]}->{count}" for layer, count in target.items())
    return Change(name + (f" {options.replace} replaced" if options.replace else ""), target, options.replace)


def _compare(options: argparse.Namespace, run_arguments: list[str]) -> int:
    if not is_checkout(options.baseline) or options.rounds < 1 or options.plot is not None:
        raise SystemExit("bench.scaling: --baseline needs a checkout of Kittiwake and a round, and excludes --plot")
    rows = []
    for row in alternate(options.baseline, options.rounds, run_arguments):
        rows.append(row)
        if options.json:
            print(json.dumps(row), flush=True)
        elif failed(row):
            print(f"A run of the checkout `{row['checkout']}` has failed:\n{comparison([row])}", flush=True)
    print(summary(rows), file=sys.stderr if options.json else sys.stdout)
    return 1 if any(failed(row) for row in rows) else 0


def main(arguments: list[str] | None = None) -> int:
    options = _parser().parse_args(arguments)
    if min(options.subscriptions, options.clients, options.publishers) < 1 or options.publish_rate <= 0:
        raise SystemExit("bench.scaling: subscriptions, clients, publishers and the publish rate must be positive")
    strategies = options.strategy or ["waves"]
    change = change_of(options)
    if options.baseline is not None:
        return _compare(options, _comparison_parser().parse_known_args(arguments)[1])
    material = prepare_workload(options)
    rows: list[dict[str, Any]] = []
    drawn: list[tuple[str, Deliveries, Observed, list[Span]]] = []
    for strategy in strategies:
        with contextlib.redirect_stdout(sys.stderr):  # Ray reports stopped processes on stdout
            traffic, seen = asyncio.run(drive(options, material, options.start, [change], strategy))
        rows += all_results(options, material, traffic, seen, strategy)
        laid = spans(seen[0].requested, seen[0].done, seen[0].steps)
        drawn.append((strategy, deliveries(traffic), seen[0], laid))
        if options.json:
            print(json.dumps(rows[-1]), flush=True)
    if not options.json:
        print(comparison(rows))
    if options.plot is not None:
        runs = [
            scaling_plot.StrategyRun(
                name, found.due, found.arrival, seen.begin, seen.requested, seen.done, seen.end, laid
            )
            for name, found, seen, laid in drawn
        ]
        scaling_plot.draw(runs, f"{change.name}, {options.subscriptions:,} subscriptions", options.plot)
    return 1 if any(failed(row) for row in rows) else 0
