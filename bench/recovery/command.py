"""Measure how publishers and subscribers are affected when cluster processes are killed under load.

    uv run python -m bench.recovery --role matcher --kills 50 --rate 2000 --json
    uv run python -m bench.recovery --role all --kills 10 --rate 500 --signal STOP --stop-s 1,5,20
    uv run python -m bench.recovery --role matcher --kills 10 --slices 1-1x2-1    # with a copy to fail over to

Under an open-loop load, one process of the role is killed at each random `--interval`, once the previous takeover has
finished. `--signal STOP` suspends the process instead, which checks that a replaced process does no harm when it
resumes. The run ends early if a takeover exceeds `--timeout`. See bench/recovery/report.py for the results.

Subscribers without durable sessions would lose notifications with their connection point. So if connection points are
killed, such subscribers all use connection point 0, which is spared.

The exit status is 1 if a notification was lost, wrong, out of order or duplicated without the `redelivered` flag, if a
publication was not acknowledged, or if a fault or takeover did not complete.
"""

import argparse
import asyncio
import contextlib
import itertools
import json
import random
import sys
import tempfile
import time
from collections.abc import Sequence
from typing import Any

import numpy as np

from bench import workloads
from bench.common import load
from bench.common.environment import environment
from bench.common.oracle import Expected, expect, notifications_due
from bench.common.process import free_ports
from bench.common.workers import Workers
from bench.recovery import load as recovery_load
from bench.recovery.faults import ROLES, Injector
from bench.recovery.report import WINDOW_S, Seen, failed, results_of
from bench.scaling.command import slices, slices_text
from cluster.messages import CONNECTION_POINT

DISTINCT = 2000
"""The number of distinct publications. They are sent in a cycle, so the oracle matches each only once."""
DRAIN_S = 30.0
EXPIRES_S = 600
"""The expiry time of durable sessions, which is longer than any fault."""


def interval(text: str) -> tuple[float, float]:
    """Parse a range of seconds such as `5:15`."""
    try:
        low, high = (float(part) for part in text.split(":"))
    except ValueError:
        low, high = 1.0, 0.0
    if not 0 <= low <= high <= 600:  # false for nan as well
        raise argparse.ArgumentTypeError(f"{text!r} is not LOW:HIGH in seconds, 0 to 600, such as 5:15")
    return low, high


def seconds(text: str) -> list[float]:
    """Parse a list of seconds such as `1,5,20`."""
    try:
        values = [float(part) for part in text.split(",")]
    except ValueError:
        values = []
    if not values or not all(0 < value <= 60 for value in values):
        raise argparse.ArgumentTypeError(f"{text!r} is not a list of seconds, above 0 to 60 each, such as 1,5,20")
    return values


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="bench.recovery", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--role", choices=(*ROLES, "all"), default="all")
    parser.add_argument("--kills", type=int, default=50, help="number of faults")
    parser.add_argument("--rate", type=float, default=2000.0, help="publications per second")
    parser.add_argument("--signal", choices=("KILL", "STOP"), default="KILL")
    parser.add_argument("--stop-s", type=seconds, default="1,5,20", metavar="S,S", help="pause lengths for STOP")
    parser.add_argument("--interval", type=interval, default="5:15", metavar="LOW:HIGH", help="seconds between faults")
    parser.add_argument("--timeout", type=float, default=30.0, help="seconds that one takeover may take")
    parser.add_argument("--slices", type=slices, default="2-2-2-2", metavar="[CP-]AP-M-EP")
    parser.add_argument("--spares", type=int, default=0, help="ray.spares: processes kept warm for a takeover")
    parser.add_argument("--workload", choices=workloads.NAMES, default="geofence")
    parser.add_argument("--subscriptions", type=int, default=10_000, help="total number of subscriptions")
    parser.add_argument("--clients", type=int, default=10, help="subscriber connections")
    parser.add_argument("--publishers", type=int, default=4, help="publisher connections")
    parser.add_argument("--durable", choices=("yes", "no"), default="yes", help="use durable sessions")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", action="store_true", help="one JSON object on stdout")
    return parser


def failover_url(endpoints: Sequence[str], first: int) -> str:
    """Return a URL that lists all connection points, starting at index `first`."""
    hosts = [endpoint.removeprefix("kittiwake://") for endpoint in endpoints]
    return "kittiwake://" + ",".join(hosts[first:] + hosts[:first])


def material(options: argparse.Namespace) -> tuple[list[dict[str, Any]], list[str], Expected]:
    """Return the workload's publications, filters and expected matches."""
    source = workloads.source(options.workload, options.subscriptions, DISTINCT, options.seed)
    conditions = list(source.conditions)
    publications: list[dict[str, Any]] = list(source.publications())
    expected = expect(publications, [workloads.form(one) for one in conditions], options.clients)
    return publications, [workloads.text(one) for one in conditions], expected


async def measure(options: argparse.Namespace, directory: str) -> dict[str, Any]:
    from actors.broker.clients.admin_client import read_status
    from actors.launch import launch
    from cluster.config import ClientLimits, ClientPort, Config, Layers, RaySettings

    durable = options.durable == "yes"
    # Without durable sessions, the subscribers' connection point must not be killed.
    apart = not durable and options.role in (CONNECTION_POINT, "all")
    publications, filters, expected = material(options)
    each = -(-options.subscriptions // options.clients)
    places = options.slices["connection_points"]
    config = Config(
        name="recovery",
        data_directory=directory,
        # Use fixed ports, so that clients can reconnect to a restarted connection point.
        client_port=ClientPort(port=free_ports(places), shared=False),
        client_limits=ClientLimits(subscriptions=max(10_000, each)),
        layers=Layers(**options.slices),
        processes=load.SEPARATE,
        ray=RaySettings(spares=options.spares),
    )
    workers = Workers()
    end = workers.context.Value("d", float("inf"), lock=False)
    latest = workers.context.Array("d", options.publishers, lock=False)
    async with launch(config) as broker:
        urls = [failover_url(broker.endpoints, place) for place in range(places)]
        shares = [filters[place :: options.clients] for place in range(options.clients)]
        injector = Injector(
            lambda: read_status(config),
            latest,
            random.Random(f"recovery {options.seed}"),
            interval_s=options.interval,
            timeout_s=options.timeout,
            spared=((CONNECTION_POINT, 0),) if apart else (),
        )
        try:
            workers.start(
                "subscribers",
                load.subscribers,
                broker.endpoints[:1] if apart else urls,
                shares,
                options.publishers,
                quiet_s=DRAIN_S,
                options={"durable": True, "expires": EXPIRES_S} if durable else {},
            )
            subscribe_s: float = await workers.receive("subscribers")
            workers.start(
                "publishers",
                recovery_load.publish,
                urls[1:] if apart else urls,
                publications,
                options.publishers,
                options.rate,
                end,
                latest,
                DRAIN_S,
            )
            await workers.receive("publishers")
            begin = time.monotonic() + 0.2
            workers.send("publishers", begin)
            roles = itertools.cycle(ROLES if options.role == "all" else (options.role,))
            pauses = itertools.cycle(options.stop_s) if options.signal == "STOP" else None
            await injector.run(roles, options.kills, pauses)
            await asyncio.sleep(WINDOW_S)
            end.value = time.monotonic()
            acknowledged = np.frombuffer(await workers.receive("publishers"), np.float64)
            trouble, reconnections = await workers.receive("publishers")
            workers.send("subscribers", notifications_due(expected.counts, len(acknowledged)))
            logs: list[load.Log] = await workers.receive("subscribers")
            trouble += await workers.receive("subscribers")
            workers.send("publishers", None)
        finally:
            workers.close()
    due = begin + np.arange(len(acknowledged)) / options.rate
    seen = Seen(due, acknowledged, options.publishers, logs, expected, injector.faults, trouble)
    results = results_of(seen)
    return {
        "role": options.role,
        "signal": options.signal,
        **results,
        "given_up": injector.given_up,
        "wanted": options.kills,
        "slices": slices_text(options.slices),
        "spares": options.spares,
        "workload": options.workload,
        "subscriptions": options.subscriptions,
        "rate": options.rate,
        "seed": options.seed,
        "sessions": ("durable" if durable else "not durable")
        + ("; all subscribers at connection point 0, which is never hit" if apart else ""),
        "publisher_reconnections": reconnections,
        "subscribe_s": round(subscribe_s, 3),
        "environment": environment(),
    }


def check(options: argparse.Namespace) -> None:
    """Raise SystemExit if the options are invalid."""
    if min(options.kills, options.subscriptions, options.clients, options.publishers) < 1 or options.rate <= 0:
        raise SystemExit("bench.recovery: kills, subscriptions, clients, publishers and the rate must be positive")
    if not 0 <= options.spares <= 64:
        raise SystemExit(f"bench.recovery: --spares must be 0 to 64, not {options.spares}")
    if (
        options.durable == "no"
        and options.role in (CONNECTION_POINT, "all")
        and options.slices["connection_points"] < 2
    ):
        raise SystemExit("bench.recovery: without durable sessions one connection point is spared; --slices needs two")


def main(arguments: list[str] | None = None) -> int:
    options = _parser().parse_args(arguments)
    check(options)
    with (
        tempfile.TemporaryDirectory(prefix="kittiwake-recovery-") as directory,
        contextlib.redirect_stdout(sys.stderr),  # Ray reports killed processes on stdout
    ):
        results = asyncio.run(measure(options, directory))
    if options.json:
        print(json.dumps(results))
    else:
        for key, value in results.items():
            if key == "faults":
                for row in value:
                    print("  fault", " ".join(f"{name}={one}" for name, one in row.items()))
            else:
                print(f"{key:24} {value}")
    return 1 if failed(results, options.kills) else 0
