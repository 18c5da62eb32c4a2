"""Compare the CPU time per reading of a shared rule with that of one private rule per subscriber.

    python -m bench.conditions --subscribers 100 --readings 20000

The cluster and its clients run in this process, without I/O. The `top` rule has few results and many subscribers. The
`count` rule is the worst case for sharing, with one result per reading and a single subscriber.
"""

import argparse
import asyncio
import contextlib
import random
import time

from bench.common.environment import environment
from bench.common.machine_lock import run_alone
from bench.common.printing import show
from cluster.client import Subscription
from cluster.testing import LocalCluster

TOP = "no2 is number then top 10 by no2 desc within 1h"
COUNT = "no2 is number then show max(no2) as no2, count() per station"
LAST = 1000.0
"""A sentinel value in the last reading, which tells subscribers that the run is over.

Both the shared and the private rules emit it.
"""


async def read(subscription: Subscription) -> int:
    """Consume results until the last one, and return its sequence number."""
    while (one := await anext(subscription)).attributes["no2"] != LAST:
        pass
    return one.number


async def measure(text: str, subscribers: int, count: int) -> tuple[float, int]:
    """Return the CPU time per reading in microseconds, and the number of results per subscriber."""
    rng = random.Random(1)
    readings = [{"station": rng.randrange(1000), "no2": 100 * rng.random()} for _ in range(count)]
    readings[-1]["no2"] = LAST
    async with LocalCluster() as cluster, cluster.connect() as sensor, contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(cluster.connect()) for _ in range(subscribers)]
        reading = asyncio.gather(*[read(await client.subscribe(text)) for client in clients])
        begin = time.process_time()
        for first in range(0, count, 100):
            await sensor.publish_many(readings[first : first + 100])
        (results,) = set(await reading)
        return (time.process_time() - begin) / count * 1e6, results


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--subscribers", type=int, default=100)
    parser.add_argument("--readings", type=int, default=20_000)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args(arguments)
    measurements: dict[str, object] = {}
    for name, rule, subscribers in (("top", TOP, options.subscribers), ("count", COUNT, 1)):
        for kind, text in (("private", rule), ("shared", f"{rule} shared")):
            cost_us, results = asyncio.run(measure(text, subscribers, options.readings))
            measurements |= {f"{name}_{kind}_us": round(cost_us, 1), f"{name}_{kind}_results": results}
    show({**measurements, **environment()}, as_json=options.json)
    return 0


if __name__ == "__main__":
    raise SystemExit(run_alone(main))
