"""Run the papers' scenarios, and measure their algorithms beside the index. Exits with 1 if a check fails.

uv run python -m bench.papers sgim
uv run python -m bench.papers forest --workload opensense
uv run python -m bench.papers routing --matchers 2 8 --json
uv run python -m bench.papers state-filters FOLDER_WITH_MADRID_2017
"""

import argparse
import asyncio
import itertools
import json
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from bench import workloads
from bench.common.environment import environment
from bench.common.machine_lock import run_alone
from bench.papers import edge_share, engines, footprint, matchers, quadtree, state_filters, walkers
from bench.papers.forest import Forest
from bench.papers.measuring import Reading
from bench.papers.sgim import Sgim
from cluster.index import warm
from cluster.readings import MadridYear
from cluster.readings.source import ReadingsError

SHAPES = ("sgim", "sgim-outside", "sgim-pair")
BOXES = ("opensense", "zgair", "sgim", "geofence")


def main(arguments: list[str] | None = None) -> int:
    options = _parser().parse_args(arguments)
    warm()
    try:
        rows = list(vars(options).pop("measure")(options))
    except ReadingsError as error:
        print(error, file=sys.stderr)
        return 2
    if options.json:
        print(json.dumps({"options": vars(options), "environment": environment(), "results": rows}))
    else:
        print(", ".join(f"{key} {value}" for key, value in (vars(options) | environment()).items()))
        table = [list(rows[0]), *([str(value) for value in row.values()] for row in rows)]
        widths = [max(map(len, column)) for column in zip(*table, strict=True)]
        for line in table:
            print("  ".join(map(str.rjust, line, widths, strict=True)))
    if not all(row["equal"] for row in rows):
        print("the results differ: see the column `equal`", file=sys.stderr)
        return 1
    return 0


def _measure(options: argparse.Namespace) -> Iterator[dict[str, Any]]:
    for name in options.workload:
        if options.algorithm == "routing":
            sizes = {
                key: getattr(options, key) for key in ("subscriptions", "publications", "batch", "repeats", "seed")
            }
            for count in options.matchers:
                for row in matchers.compare(name, matchers=count, **sizes):
                    yield {"workload": name, "matchers": count, **row}
        else:
            source = workloads.source(
                name, options.subscriptions, options.publications, options.seed, options.distribution
            )
            kind = Sgim if options.algorithm == "sgim" else Forest
            yield {"workload": name, **engines.compare(kind, source, options.repeats)}


def _madrid(options: argparse.Namespace) -> Iterator[Reading]:
    """Yield the readings of the folder's first `options.days` days."""
    readings: Iterator[Reading] = iter(MadridYear(options.folder, options.encoding))
    if (first := next(readings, None)) is None:
        raise ReadingsError(f"{options.folder}: no valid readings")
    yield first
    yield from itertools.takewhile(lambda one: one["time"] < first["time"] + options.days * 86_400, readings)


def _positive(text: str) -> int:
    if not text.isdecimal() or int(text) == 0:
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive integer")
    return int(text)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="bench.papers", description="Measure the papers' algorithms beside the index."
    )
    algorithms = parser.add_subparsers(dest="algorithm", required=True)

    def add(name: str, about: str, data: tuple[str, ...], subscriptions: int, publications: int) -> Any:
        one = algorithms.add_parser(name, help=about)
        one.add_argument("--workload", nargs="+", choices=data, default=data)
        one.add_argument("--subscriptions", type=_positive, default=subscriptions)
        one.add_argument("--publications", type=_positive, default=publications)
        one.add_argument("--repeats", type=_positive, default=5)
        one.add_argument("--seed", type=int, default=1)
        one.add_argument("--json", action="store_true")
        one.set_defaults(measure=_measure)
        return one

    sgim = add("sgim", "Statistical Group Index Matching", SHAPES, 50_000, 500)
    sgim.add_argument("--distribution", choices=("uniform", "zipf"), default="uniform")
    add("forest", "the covering forest", BOXES, 10_000, 200).set_defaults(distribution="uniform")
    routing = add("routing", "by range and quadrant, against hash and copies", tuple(matchers.DATA), 100_000, 32_768)
    routing.add_argument("--matchers", nargs="+", type=_positive, default=[8])
    routing.add_argument(
        "--batch", type=_positive, default=1024, help="publications that an access point routes at once"
    )

    def add_result(name: str, about: str, measure: Callable[[argparse.Namespace], Iterable[dict[str, Any]]]) -> Any:
        one = algorithms.add_parser(name, help=about)
        one.add_argument("--json", action="store_true")
        one.set_defaults(measure=measure)
        return one

    def add_madrid(
        name: str, about: str, days: int, measure: Callable[[Iterator[Reading]], Iterable[dict[str, Any]]]
    ) -> None:
        one = add_result(name, about, lambda given: measure(_madrid(given)))
        one.add_argument("folder", help="a folder of Madrid's air-quality files")
        one.add_argument("--encoding", help="the encoding of the files (default: UTF-8)")
        one.add_argument("--days", type=_positive, default=days, help="how many days to use, from the first reading")

    add_madrid("edge", "the share of readings that leaves an edge", 365, lambda r: asyncio.run(edge_share.measure(r)))
    add_madrid("state-filters", "state filters against interval filters", 365, state_filters.measure)
    add_madrid("footprint", "bytes by MQTT, CoAP and Kittiwake", 7, lambda r: asyncio.run(footprint.measure(r)))
    chosen = add_result(
        "selection",
        "CUPUS: three sensors per cell stay awake",
        lambda given: walkers.measure(given.walkers, given.hours, given.seed),
    )
    chosen.add_argument("--walkers", type=_positive, default=150)
    chosen.add_argument("--hours", type=_positive, default=8)
    chosen.add_argument("--seed", type=int, default=1)
    add_result("quadtree", "the thesis, chapter 4", lambda _: quadtree.measure())
    return parser


if __name__ == "__main__":
    sys.exit(run_alone(main))
