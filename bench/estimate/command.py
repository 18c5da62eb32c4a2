"""Compare the capacity that `kittiwake status` estimates with the true one, for loads that are drawn at random.

    python -m bench.estimate --seed 7
    python -m bench.estimate --seed 7 --checkout ../released

For each load, one worker is saturated. A second one then gets 15 % and 50 % of that throughput, and is saturated
only afterwards. The true capacity is the mean of both throughputs. The settings are the defaults, except that the
cluster does not grow. The worker and the load generator need an idle core each. The exit status is 1 if an estimate is
off by more than a factor of 1.5.
"""

import argparse
import asyncio
import json
from pathlib import Path

from bench.common.brokers import THIS_CHECKOUT, is_checkout
from bench.common.printing import exit_status
from bench.estimate.loads import NAMED, draw
from bench.estimate.trial import SHARES, Result, Setup, measure
from bench.overload.mqtt.network import raise_file_limit

FACTOR_MAX = 1.5
SMALL_PUBLISHERS, SMALL_FILTERS, SMALL_S = 100, 200, 1.5


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser("bench.estimate", None, __doc__, formatter_class=argparse.RawTextHelpFormatter)
    add = parser.add_argument
    add("--seed", type=int, default=1)
    add("--loads", type=int, default=5, help="how many loads to draw")
    add("--named", nargs="+", choices=NAMED, default=[], help="fixed loads, which are measured before the drawn ones")
    add("--checkout", type=Path, default=THIS_CHECKOUT, help="the checkout whose broker runs")
    add("--edge", action="store_true", help="run `kittiwake edge`, which starts faster than `kittiwake up`")
    add("--seconds", type=float, default=4, help="for how long each estimate is read")
    add("--small", action="store_true", help="use few clients and seconds, and accept any estimate")
    add("--json", action="store_true", help="print the results as JSON")
    return parser


def line_of(result: Result) -> str:
    cells = [
        f"at {share:.0%}: " + ("no estimate" if ratio is None else f"{ratio * result.true_per_s:7.0f} ({ratio:.2f})")
        for share, ratio in zip(SHARES, result.ratios, strict=True)
    ]
    before, after = result.saturated_per_s
    return "   ".join([f"    true: {result.true_per_s:7.0f}/s ({before:.0f} before, {after:.0f} after)", *cells])


def is_accurate(result: Result) -> bool:
    return all(ratio is not None and 1 / FACTOR_MAX <= ratio <= FACTOR_MAX for ratio in result.ratios)


def main(arguments: list[str] | None = None) -> int:
    options = (parser := _parser()).parse_args(arguments)
    if not is_checkout(options.checkout):
        parser.error(f"{options.checkout} is no checkout of Kittiwake")
    seconds = SMALL_S if options.small else options.seconds
    setup = Setup(options.checkout.resolve(), "edge" if options.edge else "up", seconds)
    loads = [NAMED[name] for name in options.named] + [draw(options.seed, number) for number in range(options.loads)]
    if options.small:
        loads = [
            one._replace(publishers=min(one.publishers, SMALL_PUBLISHERS), filters=min(one.filters, SMALL_FILTERS))
            for one in loads
        ]
    raise_file_limit()
    results = []
    for number, load in enumerate(loads, 1):
        results.append(result := asyncio.run(measure(load, setup)))
        if not options.json:
            print(f"{number}. {load}", line_of(result), sep="\n", flush=True)
    if options.json:
        rows = zip(loads, results, strict=True)
        print(json.dumps([{"load": load._asdict(), **one._asdict(), "ratios": one.ratios} for load, one in rows]))
    failed = [f"load {number}" for number, one in enumerate(results, 1) if not is_accurate(one)]
    return exit_status([] if options.small else failed)
