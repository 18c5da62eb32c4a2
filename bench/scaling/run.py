"""Scales a cluster under load and records the raw observations."""

import argparse
import asyncio
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from bench import workloads
from bench.common import load
from bench.common.load import Log
from bench.common.measurements import Floats
from bench.common.oracle import Arrived, Churned, Expected, Integers, arrived, churned, expect, notifications_due
from bench.common.process import busy_s, cpu_s
from bench.common.workers import Workers
from bench.scaling import load as scaling_load
from bench.scaling.load import ChurnLog
from cluster.messages.documents import ClusterStatus

LAYERS = ("connection_points", "access_points", "matchers", "exit_points")
DISTINCT = 2000
"""The number of distinct publications. They are sent in a cycle, so the oracle matches each only once."""
CHURN_FILTERS = 4000
CHURN_CLIENTS = 4
SETTLE_S = 2.0
"""Seconds of warm-up, long enough for the number of open short-lived subscriptions to level off."""
WATCH_S = 0.05
"""The polling interval for the coordinator's status."""
HEARTBEAT_S = 0.5
"""How long to wait after a scaling operation for all broker processes to report their counters."""

Slices = dict[str, int]


@dataclass
class Change:
    """A scaling request: either new layer sizes (`target`), or a layer whose first process to `replace`."""

    name: str
    target: Slices = field(default_factory=dict)
    replace: str | None = None


@dataclass
class Observed:
    """The measurements taken during one scaling operation.

    `steps` pairs each membership change with the time at which it was seen to complete.
    """

    change: Change
    begin: float
    requested: float = 0.0
    done: float = 0.0
    end: float = 0.0
    operation: dict[str, Any] = field(default_factory=dict)
    steps: list[tuple[float, dict[str, Any]]] = field(default_factory=list)
    cores_before: dict[str, float] = field(default_factory=dict)
    """The CPU load in cores of each broker process, each load generator and the whole machine, before scaling."""


@dataclass
class PreparedWorkload:
    """A workload and its expected matches.

    `matches` lists the matching publications for each filter in `churn`, which the short-lived subscriptions use.
    """

    publications: list[dict[str, Any]]
    filters: list[str]
    churn: list[str]
    expected: Expected
    matches: list[Integers]


@dataclass
class Traffic:
    """What the load generators sent and received during a run.

    `due` and `handed` are each publication's scheduled and actual send time.
    """

    due: Floats
    handed: Floats
    logs: list[Arrived]
    churn_logs: list[Arrived]
    churn: Churned
    trouble: list[str]
    subscribe_s: float


def prepare_workload(options: argparse.Namespace) -> PreparedWorkload:
    count = options.subscriptions
    source = workloads.source(options.workload, count + CHURN_FILTERS, DISTINCT, options.seed)
    conditions = list(source.conditions)
    publications: list[dict[str, Any]] = list(source.publications())
    forms = [workloads.form(one) for one in conditions]
    texts = [workloads.text(one) for one in conditions]
    expected = expect(publications, forms[:count], options.clients)
    churn = expect(publications, forms[count:], 1)
    publication = np.repeat(np.arange(len(publications)), churn.counts[:, 0])
    matches = [publication[churn.ids == filter] for filter in range(CHURN_FILTERS)]
    return PreparedWorkload(publications, texts[:count], texts[count:], expected, matches)


class Generators:
    """Controls the load processes: subscribers, publisher, and the churner that opens and closes subscriptions."""

    def __init__(self, options: argparse.Namespace, material: PreparedWorkload, urls: list[str]) -> None:
        self._workers = Workers()
        self.end = self._workers.context.Value("d", float("inf"), lock=False)
        self._options = options
        self._material = material
        self._urls = urls
        self.pids = self._workers.pids
        self.close = self._workers.close

    async def load(self) -> float:
        """Open the permanent subscriptions and return the time taken in seconds."""
        options, filters = self._options, self._material.filters
        shares = [filters[place :: options.clients] for place in range(options.clients)]
        self._workers.start("subscribers", load.subscribers, self._urls, shares, options.publishers)
        seconds: float = await self._workers.receive("subscribers")
        return seconds

    async def begin(self) -> float:
        """Start publishing and opening short-lived subscriptions, and return the start time."""
        options, material, urls = self._options, self._material, self._urls
        count = options.publishers
        self._workers.start(
            "publisher", scaling_load.publisher, urls, material.publications, count, options.publish_rate, self.end
        )
        self._workers.start(
            "churner",
            scaling_load.churner,
            urls,
            material.churn,
            CHURN_CLIENTS,
            count,
            options.subscribe_rate,
            self.end,
        )
        for name in ("publisher", "churner"):
            await self._workers.receive(name)
        begin = time.monotonic() + 0.2
        for name in ("publisher", "churner"):
            self._workers.send(name, begin)
        return begin

    async def finish(self, begin: float, subscribe_s: float) -> Traffic:
        """Stop the load, wait for outstanding notifications and collect the records."""
        self.end.value = time.monotonic()
        handed = np.frombuffer(await self._workers.receive("publisher"), np.float64)
        trouble: list[str] = await self._workers.receive("publisher")
        self._workers.send("subscribers", notifications_due(self._material.expected.counts, len(handed)))
        logs: list[Log] = await self._workers.receive("subscribers")
        trouble += await self._workers.receive("subscribers")
        self._workers.send("churner", None)
        churn_logs: list[Log] = await self._workers.receive("churner")
        churn: ChurnLog = await self._workers.receive("churner")
        trouble += await self._workers.receive("churner")
        self._workers.send("publisher", None)
        count = self._options.publishers
        return Traffic(
            begin + np.arange(len(handed)) / self._options.publish_rate,
            handed,
            [arrived(log, count) for log in logs],
            [arrived(log, count) for log in churn_logs],
            churned(churn),
            trouble,
            subscribe_s,
        )


async def execute(broker: Any, observed: Observed, strategy: str, timeout_s: float) -> None:
    """Request a scaling operation and poll the coordinator until it finishes or times out."""
    admin = broker.admin
    change = observed.change
    target: dict[str, Any] = dict(change.target)
    if change.replace is not None:
        members = (await admin.status())["members"]
        target["replace"] = [(change.replace, min(row["slot"] for row in members if row["layer"] == change.replace))]
    observed.requested = time.monotonic()
    number = (await admin.scale(**target, strategy=strategy, wait=False))["number"]
    while True:
        status = await admin.status()
        now = time.monotonic()
        operation = status["operation"]
        assert operation["number"] == number, "somebody else scales this cluster"
        observed.operation = operation
        observed.steps += [(now, step) for step in steps_over(operation)[len(observed.steps) :]]
        if operation["state"] != "running" or now - observed.requested > timeout_s:
            observed.done = now
            return
        await asyncio.sleep(WATCH_S)


def steps_over(operation: dict[str, Any]) -> list[dict[str, Any]]:
    """Return a scaling operation's completed membership changes, leaving out those still in progress."""
    ends = {"retire", "abort"}
    return [step for step in operation["steps"] if ends & step["phases_ms"].keys()]


async def wait_before(broker: Any, generators: Generators, observed: Observed, seconds: float) -> None:
    """Wait for `seconds` and record the CPU load of each process."""
    pids = {f"{row['layer']} {row['slot']}": row["pid"] for row in (await broker.admin.status())["members"]}
    pids |= generators.pids
    used = {name: cpu_s(pid) for name, pid in pids.items()}
    busy = busy_s()
    begin = time.monotonic()
    await asyncio.sleep(seconds)
    passed = time.monotonic() - begin
    observed.cores_before = {name: round((cpu_s(pid) - used[name]) / passed, 2) for name, pid in pids.items()}
    observed.cores_before["machine"] = round((busy_s() - busy) / passed, 2)


async def drive(
    options: argparse.Namespace, material: PreparedWorkload, start: Slices, changes: Sequence[Change], strategy: str
) -> tuple[Traffic, list[Observed]]:
    """Start a cluster and run the scaling operations in sequence under a continuous load."""
    from actors.launch import launch
    from cluster.config import ClientLimits, ClientPort, Config, Layers, RaySettings

    each = -(-options.subscriptions // options.clients)
    seen: list[Observed] = []
    traffic: Traffic | None = None
    with tempfile.TemporaryDirectory(prefix="kittiwake-bench-") as directory:
        config = Config(
            name="bench",
            data_directory=directory,
            client_port=ClientPort(port=0),
            client_limits=ClientLimits(subscriptions=max(10_000, each)),
            layers=Layers(**start),
            processes=load.SEPARATE,
            ray=RaySettings(spares=options.spares),
        )
        try:
            async with launch(config, fresh=True) as broker:
                generators = Generators(options, material, broker.endpoints)
                try:
                    subscribe_s = await generators.load()
                    begin = await generators.begin()
                    await asyncio.sleep(begin + SETTLE_S - time.monotonic())
                    for change in changes:
                        observed = Observed(change, begin=time.monotonic())
                        seen.append(observed)
                        await wait_before(broker, generators, observed, options.seconds_before)
                        await execute(broker, observed, strategy, options.timeout)
                        await asyncio.sleep(max(options.seconds_after, HEARTBEAT_S))
                        observed.end = time.monotonic()
                        if observed.operation["state"] != "done":
                            break
                    traffic = await generators.finish(begin, subscribe_s)
                finally:
                    await asyncio.to_thread(generators.close)
                # Check that the cluster also survives the removal of all subscriptions at once.
                traffic.trouble += afterwards(await removed(broker))
        except Exception as error:
            if traffic is None:
                raise
            traffic.trouble.append(f"after the load: {type(error).__name__}: {error}")
        return traffic, seen


async def removed(broker: Any) -> ClusterStatus:
    """Wait up to LAST_S for all subscriptions to be removed, and return the cluster's status."""
    deadline = time.monotonic() + load.LAST_S
    while True:
        status: ClusterStatus = await broker.admin.status()
        if (not held(status) and status["recovery"] is None) or time.monotonic() > deadline:
            return status
        await asyncio.sleep(WATCH_S)


def held(status: ClusterStatus) -> int:
    """Return the sum of the subscription counters of all broker processes."""
    return sum((row.get("counters") or {}).get("subscriptions", 0) for row in status["members"])


def afterwards(status: ClusterStatus) -> list[str]:
    """Return error messages for leftover subscriptions and for processes that were declared dead.

    This benchmark kills nothing, so any recovery is a false alarm.
    """
    recoveries = [*status["recoveries"], *filter(None, [status["recovery"]])]
    wrong = [f"declared dead: {', '.join(recovery['replaced'])}" for recovery in recoveries]
    return [*wrong, *([f"{count} subscriptions are left"] if (count := held(status)) else [])]
