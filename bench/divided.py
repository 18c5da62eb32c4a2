"""Measure the capacity of one condition with many keys, on different numbers of connection points.

    python -m bench.divided --keys 1000000 --sizes 1,4

Each slice is a process, and each connection point has one core in slowed time (`bench/sweep/slow_time.c`). The other
layers have one slice each, without that limit; their CPU time per reading shows when they would become the bottleneck.
Every key gets state first. The run fails unless each key's alarms arrive once and in order.
"""

import argparse
import asyncio
import contextlib
import ctypes
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from pathlib import Path

from bench.common.environment import environment
from bench.common.machine_lock import run_alone
from bench.common.printing import show
from bench.common.process import processor_s
from bench.sweep.clients import SweepError
from bench.sweep.processes import HOST, TIMEOUT_S, Processes
from bench.sweep.runner import pace, slow_environment
from cluster import connect
from cluster.client import Client, Subscription
from cluster.config import Config, config_from
from cluster.messages import CONNECTION_POINT

RULE = "temp is number then when temp > 8 silent 1d per device"
"""An alarm whose `silent` keeps state and a timer for every key."""
PUBLISHERS = 4
BATCH = 1000
BATCHES_IN_FLIGHT = 3
FLAPPING = 997
"""One of this many devices starts or ends an alarm with each of its readings."""
NEVER_MS = 3_600_000


def _config(size: int, keys: int, directory: str) -> Config:
    limits = {"keys": 2 * keys, "client_keys": 2 * keys, "client_bytes": 1 << 40, "bytes": 1 << 40}
    return config_from(
        {
            "data_directory": directory,
            "layers": {"connection_points": size, "access_points": 1, "matchers": 1, "exit_points": 1},
            "client_port": {"host": HOST, "port": 0, "shared": False},
            "mqtt": {"enabled": False},
            "metrics": {"enabled": False},
            "folding": {**limits, "divide_keys": 1},
            "timing": {"client_heartbeat_ms": NEVER_MS, "role_lost_ms": NEVER_MS},
        }
    )


class Fleet:
    """Devices that report in turn. Each publisher has its own devices, so that a device's readings are ordered."""

    def __init__(self, keys: int, publishers: list[Client]) -> None:
        self._publishers = publishers
        self._each = keys // len(publishers)
        self._sent = [0] * len(publishers)
        self.acknowledged = 0
        self._owed: Counter[int] = Counter()
        self._received: Counter[int] = Counter()

    def _reading(self, publisher: int) -> dict[str, int]:
        turn, own = divmod(self._sent[publisher], self._each)
        self._sent[publisher] += 1
        device = publisher * self._each + own
        if device % FLAPPING:
            return {"device": device, "temp": 4}
        self._owed[device] += 1
        return {"device": device, "temp": 4 if turn % 2 else 9}

    async def _publish(self, publisher: int, until_s: float, count: float) -> None:
        while time.monotonic() < until_s and self._sent[publisher] < count:
            await self._publishers[publisher].publish_many([self._reading(publisher) for _ in range(BATCH)])
            self.acknowledged += BATCH

    async def publish(self, *, seconds: float = float("inf"), turns: float = float("inf")) -> None:
        """Publish as fast as the condition acknowledges: for some time, or until all have reported `turns` times."""
        until_s, publishers = time.monotonic() + seconds, list(range(len(self._publishers))) * BATCHES_IN_FLIGHT
        await asyncio.gather(*(self._publish(one, until_s, turns * self._each) for one in publishers))

    async def check(self, alarms: Subscription) -> int:
        """Read all results that are due, and return their number. Raises RuntimeError if one is wrong."""
        while self._received.total() < self._owed.total():
            one = await asyncio.wait_for(anext(alarms), TIMEOUT_S)
            device = int(str(one.attributes["device"]))
            if one.what != ("left" if self._received[device] % 2 else "entered"):
                raise RuntimeError(f"{one.what!r} is result {self._received[device] + 1} of device {device}")
            self._received[device] += 1
        if self._received != self._owed:
            raise RuntimeError("some devices have too many results, and others too few")
        return self._received.total()


async def _spread(cluster: Processes, fleet: Fleet) -> None:
    """Publish slowly until the connection points have about equally many keys."""
    async with asyncio.timeout(TIMEOUT_S):
        while not cluster.has_spread_keys():
            await fleet.publish(seconds=0.001)
            await asyncio.sleep(0.5)


def _slow_down(factor: float) -> None:
    ctypes.CDLL(None).set_clock(ctypes.c_long(time.monotonic_ns()), ctypes.c_double(factor))


async def measure(cluster: Processes, options: argparse.Namespace) -> dict[str, object]:
    """Return the capacity in readings per second, and the busiest slices' CPU time per reading."""
    urls = [f"kittiwake://{row['client_address']}" for row in cluster.connection_points()]
    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(connect(urls[one % len(urls)])) for one in range(PUBLISHERS + 1)]
        await clients[0].define("warm", RULE)
        alarms, fleet = await clients[0].subscribe("condition == 'warm'"), Fleet(options.keys, clients[1:])
        await _spread(cluster, fleet)
        await fleet.publish(turns=1)
        results, rates, costs = await fleet.check(alarms), [], defaultdict(list)
        _slow_down(options.factor)
        cluster.call(pace, [peer for peer in cluster.pids if peer.layer == CONNECTION_POINT])
        for _ in range(options.rounds):
            used_s = {peer: processor_s(pid) for peer, pid in cluster.pids.items()}
            began_s, before = time.monotonic(), fleet.acknowledged
            await fleet.publish(seconds=options.seconds)
            count = fleet.acknowledged - before
            rates.append(round(count / (time.monotonic() - began_s)))
            for peer, pid in cluster.pids.items():
                costs[peer].append(1e6 * (processor_s(pid) - used_s[peer]) / count)
            results = await fleet.check(alarms)
        _slow_down(1)
    busiest = {peer.layer: statistics.median(costs[peer]) for peer in sorted(costs, key=lambda one: sum(costs[one]))}
    return {
        "readings_per_s": statistics.median(rates),
        "rounds_per_s": rates,
        "results": results,
        **{f"{layer}_us": round(cost_us, 2) for layer, cost_us in sorted(busiest.items())},
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--sizes", default="1,4", help="numbers of connection points; the first is the baseline")
    parser.add_argument("--factor", type=float, default=10.0, help="how many times slower the clocks run")
    parser.add_argument("--seconds", type=float, default=2.0, help="of one round, in slowed time")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if "SLOW_TIME_FILE" not in os.environ:
        with tempfile.TemporaryDirectory() as folder:
            try:
                variables = os.environ | slow_environment(Path(folder))
            except SweepError as error:
                sys.exit(f"bench.divided: {error}")
            return subprocess.run([sys.executable, *sys.orig_argv[1:]], env=variables).returncode
    measurements: dict[str, object] = {"keys": options.keys, "factor": options.factor}
    baseline = 0.0
    for size in map(int, options.sizes.split(",")):
        with (
            tempfile.TemporaryDirectory(prefix="kittiwake-divided-") as directory,
            contextlib.closing(Processes(_config(size, options.keys, directory))) as cluster,
        ):
            found = asyncio.run(measure(cluster, options))
        rate = float(str(found["readings_per_s"]))
        baseline = baseline or rate
        measurements |= {
            f"on_{size}_{name}": one for name, one in (found | {"times": round(rate / baseline, 2)}).items()
        }
    show({**measurements, **environment()}, as_json=options.json)
    return 0


if __name__ == "__main__":
    raise SystemExit(run_alone(main))
