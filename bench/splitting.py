"""Check that a cluster splits once under a rising load and merges once when it falls, and measure the longest gap.

    uv run python -m bench.splitting --json

The cluster starts in one process, with a shorter `processes.merge_after_s`, and without automatic rebalancing, so that
it adds no workers instead. The load rises in steps from 100 publications a second to saturation, stays there until the
cluster has split, and falls in the same steps. It then stays at 100 a second until the cluster has merged, and for
--hold seconds after that.

    operations      each split or merge, with its duration and the longest gap between deliveries during it
    longest_gap_ms  the longest time in which a notification was due and none arrived, over the whole run
    stages          the rate, the longest gap and the number of slice processes at the end of each stage of the load

Every notification is checked against a brute-force scan. The exit status is 1 unless the cluster has split and merged
exactly once each, and has lost, duplicated and reordered nothing.
"""

import argparse
import asyncio
import contextlib
import sys
import tempfile
import time
from typing import TYPE_CHECKING, Any

import numpy as np

from bench.common import load
from bench.common.environment import environment
from bench.common.machine_lock import run_alone
from bench.common.measurements import Window, longest_gap_ms, within
from bench.common.oracle import arrived, notifications_due
from bench.common.printing import show
from bench.common.process import slice_pids
from bench.common.workers import Workers
from bench.overload import load as overload_load
from bench.overload.command import DRAIN_S, WRONG, acknowledgements
from bench.overload.load import Phase
from bench.recovery.command import material
from bench.recovery.report import Seen, count
from cluster.config import ClientPort, Config, Metrics, MqttSettings, ProcessSettings, RebalancingSettings
from cluster.messages.documents import OperationStatus

if TYPE_CHECKING:
    from actors.launch import Broker

RATES = (100, 1000, 10_000)
"""The steps below saturation, in publications per second."""
POLL_S = 0.5


class Ramp:
    """Runs the stages of the load, and records when the cluster's operations were seen to end."""

    def __init__(self, broker: Broker, workers: Workers) -> None:
        self._broker, self._workers = broker, workers
        self.stages: list[tuple[Phase, int]] = []
        """Each stage, with the number of slice processes at its end."""
        self.ended: dict[int, tuple[OperationStatus, Window]] = {}
        """Each finished operation by number, with a time window that contains it."""

    async def stage(self, rate: int | None, seconds: float, after: str = "", limit_s: float = 0) -> None:
        """Publish at this rate, or at full speed.

        With `after`, the seconds begin when such an operation has ended, or after `limit_s` at the latest.
        """
        whole = Phase("saturation" if rate is None else f"{rate}/s", rate, seconds, begin=time.monotonic())
        while after and time.monotonic() < whole.begin + limit_s:
            if any(operation["placement"] == after for operation, _ in self.ended.values()):
                break
            await self._publish(whole)
        for _ in range(max(round(seconds / POLL_S), 1)):
            await self._publish(whole)
        self.stages.append((whole, len(slice_pids(await self._broker.status()))))

    async def _publish(self, whole: Phase) -> None:
        self._workers.send("publishers", Phase(whole.name, whole.rate, POLL_S))
        for operation in await self._broker.admin.transitions():
            if operation["state"] != "running" and operation["number"] not in self.ended:
                now = time.monotonic()
                self.ended[operation["number"]] = operation, (now - 2 * POLL_S - operation["duration_ms"] / 1e3, now)
        part: Phase = await self._workers.receive("publishers")
        whole.end, whole.acknowledged = part.end, whole.acknowledged + part.acknowledged


async def measure(options: argparse.Namespace, directory: str) -> dict[str, Any]:
    from actors.launch import launch

    publications, filters, expected = material(options)
    config = Config(
        name="splitting",
        data_directory=directory,
        client_port=ClientPort(port=0),
        mqtt=MqttSettings(port=0),
        metrics=Metrics(port=0),
        timing=load.PATIENT,
        processes=ProcessSettings(busy_cores=options.busy_cores, merge_after_s=options.merge_after),
        rebalancing=RebalancingSettings(automatic=False),
    )
    workers = Workers()
    async with launch(config) as broker:
        ramp, urls = Ramp(broker, workers), broker.endpoints
        shares = [filters[place :: options.clients] for place in range(options.clients)]
        try:
            workers.start("subscribers", load.subscribers, urls, shares, options.publishers, quiet_s=DRAIN_S)
            await workers.receive("subscribers")
            workers.start("publishers", overload_load.publish, urls, publications, options.publishers, DRAIN_S)
            await workers.receive("publishers")
            for rate in RATES:
                await ramp.stage(rate, options.step)
            await ramp.stage(None, options.hold, "split", options.patience)
            for rate in RATES[:0:-1]:
                await ramp.stage(rate, options.step)
            await ramp.stage(
                RATES[0], options.hold, "merge" if ramp.ended else "", options.merge_after + options.patience
            )
            workers.send("publishers", None)
            batches, total = await workers.receive("publishers")
            trouble: list[str] = await workers.receive("publishers")
            operations, status = await broker.admin.transitions(), await broker.status()
            workers.send("subscribers", notifications_due(expected.counts, total))
            logs: list[load.Log] = await workers.receive("subscribers")
            trouble += await workers.receive("subscribers")
            workers.send("publishers", None)
        finally:
            await asyncio.to_thread(workers.close)
    due, acknowledged = acknowledgements(batches, options.publishers, total)
    counts, examples = count(Seen(due, acknowledged, options.publishers, logs, expected, [], trouble))
    for stage, _ in reversed(ramp.stages):
        if stage.rate:  # a round is sent at the end of its interval, and that wait is no gap of the broker's
            due[within(due, (stage.begin, stage.end))] += options.publishers / stage.rate
    rows = [arrived(log, options.publishers) for log in logs]
    numbers, arrivals = np.concatenate([one.number for one in rows]), np.concatenate([one.time for one in rows])
    # Sorting once makes each later call of `longest_gap_ms` cheap.
    sent, arrivals = np.sort(due[numbers.clip(0, total - 1)]), np.sort(arrivals)
    outcomes = [(one["placement"], one["state"]) for one in operations]
    return {
        "split_and_merged_once": outcomes == [("split", "done"), ("merge", "done")],
        "operations": [
            {key: one[key] for key in ("placement", "state", "cause", "duration_ms")}
            | {"longest_gap_ms": longest_gap_ms(sent, arrivals, window)}
            for one, window in ramp.ended.values()
        ],
        "longest_gap_ms": longest_gap_ms(sent, arrivals, (0, np.inf)),
        "stages": [
            {
                "load": stage.name,
                "seconds": round(stage.end - stage.begin, 1),
                "acknowledged_per_s": round(stage.per_s),
                "longest_gap_ms": longest_gap_ms(sent, arrivals, (stage.begin, stage.end)),
                "slice_processes": processes,
            }
            for stage, processes in ramp.stages
        ],
        "published": total,
        "notifications": counts.notifications,
        "unacknowledged": int((~np.isfinite(acknowledged)).sum()),
        "lost": counts.lost,
        "doubled": counts.doubled_flagged + counts.doubled_unflagged,
        "out_of_order": counts.out_of_order,
        "oracle_differences": counts.oracle_differences,
        "lost_roles": status["lost"],
        "examples": examples,
        "trouble": trouble,
        "environment": environment(),
    }


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="bench.splitting", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--step", type=float, default=2.0, help="seconds at each rate below saturation")
    parser.add_argument("--hold", type=float, default=6.0, help="seconds of unchanged load after a split or merge")
    parser.add_argument("--patience", type=float, default=30.0, help="seconds to wait for a split or an overdue merge")
    parser.add_argument("--merge-after", type=float, default=5.0, help="the setting processes.merge_after_s")
    parser.add_argument(
        "--busy-cores", type=float, default=ProcessSettings().busy_cores, help="lower it on a busy machine"
    )
    parser.add_argument("--workload", default="geofence")
    parser.add_argument("--subscriptions", type=int, default=10_000)
    parser.add_argument("--clients", type=int, default=10, help="subscriber connections")
    parser.add_argument("--publishers", type=int, default=4)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", action="store_true", help="one JSON object on stdout")
    options = parser.parse_args(arguments)
    if min(options.step, options.hold, options.merge_after, options.clients, options.publishers) <= 0:
        parser.error("every number must be positive")
    if not 0 < options.busy_cores <= 1:
        parser.error("--busy-cores must be above 0 and at most 1")
    with (
        tempfile.TemporaryDirectory(prefix="kittiwake-splitting-") as directory,
        contextlib.redirect_stdout(sys.stderr),
    ):
        results = asyncio.run(measure(options, directory))
    show(results, as_json=options.json)
    return int(any(results[name] for name in WRONG) or not results["split_and_merged_once"])


if __name__ == "__main__":
    sys.exit(run_alone(main))
