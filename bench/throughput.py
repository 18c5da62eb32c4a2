"""Measure the end-to-end throughput and latency of a cluster.

    uv run python -m bench.throughput --workload geofence --subscriptions 10000 --clients 10 --rate max --seconds 10

Starts a cluster on Ray, a subscriber process and a publisher process. With a fixed rate, the load is open loop and
latency is measured from the scheduled send time. With `max`, it is measured from the call to the SDK.

With one slice per layer, the cluster starts in one process. At `--rate max`, the warm-up then lasts until the cluster
has split by itself, or for at most SPLIT_S. `--placement` fixes the placement instead. `--baseline DIR` first runs
another checkout's own benchmark with the same load, and adds the ratio of the two throughputs.

Notifications are checked against a brute-force scan, by the count and the sum of their subscription ids. The exit
status is 1 if any notification is lost, duplicated, out of order or lists the wrong subscriptions.
"""

import argparse
import asyncio
import gc
import itertools
import json
import multiprocessing as mp
import subprocess
import sys
import tempfile
import time
from array import array
from collections.abc import Iterator
from multiprocessing.connection import Connection
from multiprocessing.synchronize import Event
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgpack
import numpy as np
from numpy.typing import NDArray

from bench.common.brokers import inside, is_checkout
from bench.common.certificates import certificates
from bench.common.environment import environment
from bench.common.machine_lock import run_alone
from bench.common.oracle import notifications_due
from bench.common.printing import show
from bench.common.process import cpu_s, rss_mb, run, slice_pids, wait_until
from cluster import connect, parse
from cluster.config import ClientPort, Config, Layers, ProcessSettings

if TYPE_CHECKING:
    from actors.launch import Broker

DISTINCT = 4000
"""The number of distinct publications. They are sent in a cycle, so the oracle matches each only once."""
QUIET_S = 15.0
"""Missing notifications count as lost once none has arrived for this long."""
WARM_UP = 2000
"""The minimum number of publications before the measurement."""
SPLIT_S = 30.0

Expected = tuple[NDArray[np.int32], NDArray[np.int64]]
"""The expected matches for each publication and client, as a count and a checksum.

The checksum is the sum of the matching subscription ids. Both arrays are indexed by distinct publication and client.
"""


async def _subscribe(url: list[str], shares: list[list[str]], ca: str | None, pipe: Connection) -> None:
    gc.freeze()
    clients = [connect(url[place % len(url)], client_id=f"subscriber-{place}", ca=ca) for place in range(len(shares))]
    for client in clients:
        await client
    begin = time.perf_counter()
    groups = await asyncio.gather(
        *(client.subscribe_many(share) for client, share in zip(clients, shares, strict=True))
    )
    pipe.send(time.perf_counter() - begin)
    logs = [(array("Q"), array("I"), array("q"), array("d")) for _ in groups]
    last = [time.monotonic()]

    async def read(place: int) -> None:
        sequences, counts, sums, times = logs[place]
        clock = time.monotonic
        async for notification in groups[place]:
            now = clock()
            ids = notification.subscription_ids
            sequences.append(notification.sequence)
            counts.append(len(ids))
            sums.append(sum(ids))
            times.append(now)
            last[0] = now

    readers = [asyncio.create_task(read(place)) for place in range(len(groups))]
    loop = asyncio.get_running_loop()
    wanted: list[int] = await loop.run_in_executor(None, pipe.recv)
    while time.monotonic() - last[0] < QUIET_S:
        if all(len(log[0]) >= count for log, count in zip(logs, wanted, strict=True)):
            break
        await asyncio.sleep(0.02)
    await asyncio.sleep(0.2)  # wait for possible duplicates
    dropped = sum(sum(client.dropped.values()) for client in clients)
    pipe.send([[column.tobytes() for column in log] for log in logs])
    pipe.send(dropped)
    for reader in readers:
        reader.cancel()
    for client in clients:
        await client.close()


def subscribers(url: list[str], shares: list[list[str]], ca: str | None, pipe: Connection) -> None:
    """Run the subscriber process. `ca` is the path of the CA certificate, or None without TLS."""
    run(_subscribe(url, shares, ca, pipe))


async def _publish(
    url: list[str],
    publications: list[dict[str, Any]],
    rate: float | None,
    seconds: float,
    ca: str | None,
    is_warm: Event,
    pipe: Connection,
) -> None:
    async with connect(url[0], client_id="publisher", ca=ca) as client:
        warm_up = await client.publish_many(_warm_up(publications, is_warm))
        sent = array("d")
        gc.freeze()
        begin = time.monotonic()
        if rate is None:
            await client.publish_many(_timed(publications, begin + seconds, sent))
        else:
            await _open_loop(client, publications, rate, seconds, begin, sent)
        end = time.monotonic()
        pipe.send((warm_up, begin, end, sent.tobytes()))
        pipe.recv()


def _warm_up(publications: list[dict[str, Any]], is_warm: Event) -> Iterator[dict[str, Any]]:
    while not is_warm.is_set():
        yield from publications
    yield from itertools.islice(itertools.cycle(publications), WARM_UP)


def _timed(publications: list[dict[str, Any]], end: float, sent: array[float]) -> Iterator[dict[str, Any]]:
    clock = time.monotonic
    for publication in itertools.islice(itertools.cycle(publications), WARM_UP % len(publications), None):
        now = clock()
        if now >= end:
            return
        sent.append(now)
        yield publication


async def _open_loop(
    client: Any, publications: list[dict[str, Any]], rate: float, seconds: float, begin: float, sent: array[float]
) -> None:
    cycle = itertools.islice(itertools.cycle(publications), WARM_UP % len(publications), None)
    for place in range(int(rate * seconds)):
        due = begin + place / rate
        await wait_until(due)
        sent.append(due)
        await client.publish(next(cycle), ack="none")
        await asyncio.sleep(0)
    while client.unacknowledged:
        await asyncio.sleep(0.001)


def publisher(
    url: list[str],
    publications: list[dict[str, Any]],
    rate: float | None,
    seconds: float,
    ca: str | None,
    is_warm: Event,
    pipe: Connection,
) -> None:
    """Run the publisher process. A `rate` of None means as fast as possible. It warms up until `is_warm` is set."""
    run(_publish(url, publications, rate, seconds, ca, is_warm, pipe))


def expected(publications: list[dict[str, Any]], filters: list[str], clients: int) -> Expected:
    """Compute the expected matches by brute force."""
    from bench.match import make_engine
    from cluster.index import DecodedBatch

    engine = make_engine("numpy")
    for place, text in enumerate(filters):
        engine.add(place, parse(text).normal_form, 0)
    counts = np.zeros((len(publications), clients), np.int32)
    sums = np.zeros((len(publications), clients), np.int64)
    packed = [msgpack.packb(publication) for publication in publications]
    for begin in range(0, len(packed), 250):
        part = packed[begin : begin + 250]
        hits = engine.match(DecodedBatch(np.array([len(one) for one in part], "<u4").tobytes(), b"".join(part)))
        publication = hits.publication.astype(np.int64) + begin
        subscription = hits.subscription.astype(np.int64)
        np.add.at(counts, (publication, subscription % clients), 1)
        # The SDK numbers a client's subscriptions from 0 in the order in which it opens them.
        np.add.at(sums, (publication, subscription % clients), subscription // clients)
    return counts, sums


def check_deliveries(log: list[bytes], place: int, oracle: Expected, total: int) -> dict[str, int]:
    """Count the errors in one client's notifications for publications 1 to `total`."""
    counts, sums = oracle
    sequences = np.frombuffer(log[0], np.uint64).astype(np.int64)
    distinct = (np.arange(total)) % len(counts)
    wanted = np.flatnonzero(counts[distinct, place]) + 1
    seen = np.unique(sequences)
    which = (sequences - 1) % len(counts)
    wrong = (np.frombuffer(log[1], np.uint32) != counts[which, place]) | (
        np.frombuffer(log[2], np.int64) != sums[which, place]
    )
    return {
        "lost": len(np.setdiff1d(wanted, seen, assume_unique=True)),
        "doubled": len(sequences) - len(seen),
        "out_of_order": int((np.diff(sequences) < 0).sum()),
        "wrong": int(wrong.sum()),
    }


def usage(pid: int | None) -> tuple[float, float]:
    """Return the CPU seconds and resident megabytes of a process that has been started."""
    assert pid is not None
    return cpu_s(pid), rss_mb(pid)


async def _wait_for_split(broker: Broker) -> None:
    deadline = time.monotonic() + SPLIT_S
    while not await _has_split(broker):
        if time.monotonic() > deadline:
            print(f"bench.throughput: no split within {SPLIT_S:g} s, so one process is measured", file=sys.stderr)
            return
        await asyncio.sleep(0.25)


async def _has_split(broker: Broker) -> bool:
    return any((one["placement"], one["state"]) == ("split", "done") for one in await broker.admin.transitions())


def measure_baseline(options: argparse.Namespace) -> dict[str, Any]:
    """Run the baseline checkout's own benchmark with the same options, and return its results."""
    left_out = "baseline", "placement", "busy_cores", "json", "tls"
    given = {key: value for key, value in vars(options).items() if key not in left_out}
    words = [f"--{key.replace('_', '-')}={value}" for key, value in given.items()] + ["--tls"] * options.tls
    command = [sys.executable, "-m", "bench.throughput", "--json", *words]
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, **inside(options.baseline))
    if done.returncode:
        raise SystemExit(f"bench.throughput: the baseline has ended with status {done.returncode}: {done.stdout}")
    results: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    return results


async def measure(options: argparse.Namespace, directory: str) -> dict[str, Any]:
    from actors.launch import launch
    from bench.workloads import workload

    load = workload(options.workload, options.subscriptions, DISTINCT, options.seed)
    shares = [load.filters[place :: options.clients] for place in range(options.clients)]
    rate = None if options.rate == "max" else float(options.rate)
    tls, ca = certificates(directory) if options.tls else (None, None)
    config = Config(
        name="bench",
        data_directory=directory,
        client_port=ClientPort(port=0, shared=False, tls=tls),
        layers=Layers(
            connection_points=options.connection_points,
            access_points=options.access_points,
            matchers=options.matchers,
            matcher_copies=options.matcher_copies,
            exit_points=options.exit_points,
        ),
        processes=ProcessSettings(placement=options.placement, busy_cores=options.busy_cores),
    )
    context = mp.get_context("spawn")
    loop = asyncio.get_running_loop()
    async with launch(config, fresh=True) as broker:
        # The publisher uses the first connection point, and subscribers are spread over all of them.
        ours, theirs = context.Pipe()
        reader = context.Process(target=subscribers, args=(broker.endpoints, shares, ca, theirs), daemon=True)
        reader.start()
        subscribe_s: float = await loop.run_in_executor(None, ours.recv)
        is_warm, (mine, its) = context.Event(), context.Pipe()
        arguments = broker.endpoints, load.publications, rate, options.seconds, ca, is_warm, its
        writer = context.Process(target=publisher, args=arguments, daemon=True)
        writer.start()
        if rate is None and options.placement == "auto" and config.starts_shared:
            await _wait_for_split(broker)
        pids = slice_pids(await broker.status()) | {"subscribers": reader.pid, "publisher": writer.pid}
        before = {name: usage(pid) for name, pid in pids.items()}
        is_warm.set()
        warm_up, begin, end, sent_bytes = await loop.run_in_executor(None, mine.recv)
        after = {name: usage(pid) for name, pid in pids.items()}
        has_split = await _has_split(broker)
        sent = np.frombuffer(sent_bytes, np.float64)
        total = len(sent) + warm_up
        oracle = await loop.run_in_executor(None, expected, load.publications, load.filters, options.clients)
        ours.send(notifications_due(oracle[0], total))
        logs: list[list[bytes]] = await loop.run_in_executor(None, ours.recv)
        dropped: int = await loop.run_in_executor(None, ours.recv)
        mine.send(None)
        writer.join(10)
        reader.join(10)
    verdicts = [check_deliveries(log, place, oracle, total) for place, log in enumerate(logs)]
    delays = [np.zeros(0)]
    for log in logs:
        places = np.frombuffer(log[0], np.uint64).astype(np.int64) - 1 - warm_up
        timed = places >= 0
        delays.append((np.frombuffer(log[3], np.float64)[timed] - sent[places[timed]]) * 1e3)
    delay = np.concatenate(delays)
    last = max([end, *(float(np.frombuffer(log[3], np.float64)[-1]) for log in logs if log[3])])
    results: dict[str, Any] = {
        "workload": options.workload,
        "subscriptions": options.subscriptions,
        "clients": options.clients,
        "layers": f"{options.connection_points}-{options.access_points}-{options.matchers}-{options.exit_points}",
        "matcher_copies": options.matcher_copies,
        "split": has_split,
        "slice_processes": len(pids) - 2,
        "rate": options.rate,
        "tls": options.tls,
        "seconds": options.seconds,
        "published": len(sent),
        "publications_per_second": round(len(sent) / (last - begin), 1),
        "notifications_per_second": round(len(delay) / (last - begin), 1),
        "notifications_per_publication": round(len(delay) / max(len(sent), 1), 3),
        "ids_per_notification": round(int(oracle[0].sum()) / max(int((oracle[0] > 0).sum()), 1), 2),
        "delay_ms": {
            "p50": _quantile(delay, 0.5),
            "p99": _quantile(delay, 0.99),
            "max": _quantile(delay, 1.0),
        },
        **{key: sum(verdict[key] for verdict in verdicts) for key in ("lost", "doubled", "out_of_order", "wrong")},
        "dropped": dropped,
        "subscribe_us": round(subscribe_s / options.subscriptions * 1e6, 1),
        "cpu_s": {name: round(after[name][0] - before[name][0], 2) for name in pids},
        "rss_mb": {name: round(after[name][1], 1) for name in pids},
        "environment": environment(),
    }
    return results


def _quantile(delay: NDArray[np.float64], q: float) -> float | None:
    return round(float(np.quantile(delay, q)), 3) if len(delay) else None


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="bench.throughput", description=__doc__.partition("\n")[0])
    parser.add_argument("--workload", default="geofence")
    parser.add_argument("--subscriptions", type=int, default=10_000, help="total number of subscriptions")
    parser.add_argument("--clients", type=int, default=10, help="subscriber connections")
    parser.add_argument("--connection-points", type=int, default=1)
    parser.add_argument("--access-points", type=int, default=1)
    parser.add_argument("--matchers", type=int, default=1)
    parser.add_argument("--matcher-copies", type=int, default=1)
    parser.add_argument("--exit-points", type=int, default=1)
    parser.add_argument("--placement", choices=("auto", "shared", "separate"), default="auto")
    parser.add_argument(
        "--busy-cores", type=float, default=ProcessSettings().busy_cores, help="lower it on a busy machine"
    )
    parser.add_argument("--baseline", type=Path, metavar="CHECKOUT", help="also measure another checkout")
    parser.add_argument("--rate", default="max", help="publications per second, open loop; or max")
    parser.add_argument("--seconds", type=float, default=10.0)
    parser.add_argument("--tls", action="store_true", help="connect over TLS")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", action="store_true", help="one JSON object on stdout")
    options = parser.parse_args(arguments)
    if options.baseline and not is_checkout(options.baseline):
        parser.error(f"--baseline: {options.baseline} is not a checkout of Kittiwake")
    baseline = measure_baseline(options) if options.baseline else None
    with tempfile.TemporaryDirectory(prefix="kittiwake-bench-") as directory:
        results = asyncio.run(measure(options, directory))
    if baseline is not None:
        ratio = results["publications_per_second"] / baseline["publications_per_second"]
        results |= {"baseline": baseline, "against_baseline": round(ratio, 3)}
    show(results, as_json=options.json)
    failed = results["lost"] or results["doubled"] or results["out_of_order"] or results["wrong"]
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(run_alone(main))
