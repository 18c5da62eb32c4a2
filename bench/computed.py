"""Compare the matching time of filters on computed values with that of plain filters that have the same hits.

    uv run python -m bench.computed --subscriptions 100000 --hits 1 100 10000

Subscription C has the constant C. Each form has its own index, and all get the same publications. The forms take
turns, and are timed in CPU time from encoded publications to sorted hits. The exit status is 1 if their hits differ.
"""

import argparse
import random
import statistics
import sys
import time
from functools import partial
from typing import Any

from bench.common.environment import environment
from bench.common.machine_lock import run_alone
from bench.common.printing import show
from bench.common.process import cpu_s_per_call
from cluster.index import DecodedBatch, Index, ReusableBuffer
from cluster.language.filter import read_filter
from cluster.language.limits import DEFAULT_LIMITS

PLAIN = "excess > C"
FORMS = (PLAIN, "temp - setpoint > C", "any(cells) > C")
BATCHES = 16


def reading(rng: random.Random, hits: int) -> dict[str, Any]:
    """Return a publication that matches `hits` subscriptions of each form on average."""
    excess, setpoint = rng.randint(0, 2 * hits) - 0.5, rng.randint(18, 24)
    return {"excess": excess, "temp": setpoint + excess, "setpoint": setpoint, "cells.0": -1, "cells.1": excess}


def index_of(form: str, subscriptions: int) -> Index:
    index = Index()
    for number in random.Random(1).sample(range(subscriptions), subscriptions):
        index.add(number, read_filter(form.replace("C", str(number)), DEFAULT_LIMITS).normal_form, number % 10)
    return index


def checksum_after_warming_up(index: Index, batches: list[DecodedBatch]) -> tuple[int, ...]:
    checksum = tuple(hash((hits.subscription.tobytes(), hits.runs.tobytes())) for hits in map(index.match, batches))
    while index.fold():
        pass
    return checksum


def measure(indexes: dict[str, Index], batches: list[DecodedBatch], repeats: int) -> dict[str, dict[str, float]]:
    times_us: dict[str, list[float]] = {form: [] for form in indexes}
    for_batch, for_hits = ReusableBuffer(), ReusableBuffer()

    def match_all(index: Index) -> None:
        for batch in batches:
            index.match(DecodedBatch(batch.lengths, batch.payload, buffer=for_batch), for_hits)

    for _ in range(repeats):
        for form, index in indexes.items():
            used_s = cpu_s_per_call(partial(match_all, index), time.thread_time)
            times_us[form].append(1e6 * used_s / sum(batch.count for batch in batches))
    return {
        form: {
            "us_per_publication": round(statistics.median(times), 2),
            "min": round(min(times), 2),
            "max": round(max(times), 2),
            "relative_speed": round(statistics.median(times_us[PLAIN]) / statistics.median(times), 2),
        }
        for form, times in times_us.items()
    }


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="bench.computed", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--subscriptions", type=int, default=100_000)
    parser.add_argument("--hits", type=int, nargs="+", default=[1, 100, 10_000], help="mean hits per publication")
    parser.add_argument("--batch", type=int, default=64, help="publications matched in one call")
    parser.add_argument("--repeats", type=int, default=15)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args(arguments)
    indexes = {form: index_of(form, options.subscriptions) for form in FORMS}
    rng, results = random.Random(1), dict[str, object]()
    for hits in options.hits:
        batches = [DecodedBatch.of([reading(rng, hits) for _ in range(options.batch)]) for _ in range(BATCHES)]
        if len({checksum_after_warming_up(index, batches) for index in indexes.values()}) > 1:
            print(f"the forms have different hits at {hits} per publication", file=sys.stderr)
            return 1
        results |= {f"{form}, {hits} hits": one for form, one in measure(indexes, batches, options.repeats).items()}
    show(results | {"environment": environment()}, as_json=options.json)
    return 0


if __name__ == "__main__":
    sys.exit(run_alone(main))
