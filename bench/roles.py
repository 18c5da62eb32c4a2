"""Measure the CPU time of a publication under each kind of role, through the SDK and all layers in one process.

    uv run python -m bench.roles [--count 30000]

It imports only the public API, so it also measures an earlier release: `python -P FILE` in that release's checkout.
"""

import argparse
import asyncio
import statistics
import time

from bench.common.machine_lock import run_alone
from cluster.testing import LocalCluster

ROLES = {
    "all": {"publish": "all"},
    "filter": {"publish": 'kind == "air"'},
    "set": {"publish": 'kind == "air"', "set": {"station": "{user}"}},
}
BATCH = [{"kind": "air", "no2": n, "t": 21.5, "district": 3, "public": True} for n in range(1000)]
RUNS = 7


async def measure(count: int) -> None:
    runs: dict[str, list[float]] = {role: [] for role in ROLES}
    batches = max(count // len(BATCH), 1)
    async with LocalCluster(users={"roles": ROLES, "users": {one: {"role": one} for one in ROLES}}) as cluster:
        for _ in range(1 + RUNS):  # the roles alternate, so that a busy moment affects them alike
            for role in ROLES:
                async with cluster.connect(user=role) as client:
                    began_s = time.process_time()
                    published = sum([await client.publish_many(BATCH) for _ in range(batches)])
                    runs[role].append((time.process_time() - began_s) / published * 1e6)
    for role, (_warm_up, *times_us) in runs.items():
        print(f"{role:6} {statistics.median(times_us):6.2f} µs ({min(times_us):.2f} to {max(times_us):.2f})")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="bench.roles", description=__doc__.partition("\n")[0])
    parser.add_argument("--count", type=int, default=30_000, help="publications in each run")
    run_alone(lambda: asyncio.run(measure(parser.parse_args().count)))
