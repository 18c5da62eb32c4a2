"""Performs one benchmark run in slowed time: `python -m bench.autoscale.trial FOLDER`.

It reads `case.json` from the folder, prints a line per second, and writes `result.json`.
"""

import asyncio
import gc
import json
import os
import resource
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import IO, Any

import msgspec

from bench.autoscale.case import LOW, Case, Phase
from bench.autoscale.clock import FACTOR_MIN, Clock
from bench.autoscale.deployment import Deployment, one_machine, three_hosts
from bench.autoscale.fleet import Fleet
from bench.autoscale.results import (
    HEADER,
    OBJECTIVE_MS,
    Row,
    has_backlog,
    line_of,
    quantile_ms,
    summary_of,
    throughput_of,
)
from bench.autoscale.sdk_fleet import SdkFleet
from bench.common.brokers import inside
from bench.machines.hosts import isolate
from bench.overload.mqtt.network import Client

OWN_FOLDER = "bench/autoscale"
"""The helpers that import the broker's modules come from this folder of the checkout being measured."""
TURN_S = 0.0015
"""The generator sleeps until this long after the start of its last turn, so that it reads many sockets at a time."""
LEAD_S = 4
"""The seconds at the load LOW before the shape."""
SETTLE_S = 30
"""The time before the load shape in which a scaling policy can size the cluster for the connected devices."""
LOGIN_S, DRAIN_S = 120, 20


class Trial:
    """Offers a case's load, and records the timeline.

    Args:
        samples: The watcher's output.
    """

    def __init__(self, case: Case, fleet: Fleet, clock: Clock, samples: IO[bytes]) -> None:
        self._case, self._fleet, self._clock, self._samples = case, fleet, clock, samples
        self._sample: dict[str, Any] = json.loads(samples.readline())
        os.set_blocking(samples.fileno(), False)
        self.first_workers: int = self._sample["workers"]
        self.rows: list[Row] = []
        self.began_s = self._longest_turn_s = 0.0
        self._totals: dict[str, float] = {}

    async def log_in(self) -> None:
        # One slow worker uses only a part of a real core, so the filters can be opened faster than in real time.
        self._clock.set(1 / min(self._case.slowdown, 2))
        await self._fleet.open()
        self._clock.set(FACTOR_MIN)
        deadline_s = time.monotonic() + LOGIN_S
        for _ in self._fleet.log_in():
            await self._turn()
            if self._fleet.now > deadline_s:
                raise TimeoutError(f"the clients have not logged in within {LOGIN_S} s")

    async def lead_in(self, settle_s: float) -> None:
        end_s = self._fleet.now + settle_s
        while self._fleet.now < end_s:
            self._fleet.offer(LOW * self._case.capacity, await self._turn())
        del self._fleet.latencies_s[:], self._fleet.alarms_s[:]
        self.began_s, self._totals = self._fleet.now + LEAD_S, self._read_totals()
        print(HEADER, file=sys.stderr)
        await self._offer(Phase(LOW, LEAD_S), -1)
        if settle_s:
            self.first_workers = self.rows[0]["workers"]

    async def follow_shape(self) -> None:
        for number, phase in enumerate(self._case.phases):
            await self._offer(phase, number)
        end_s = self._fleet.now + 1
        while self._fleet.now < end_s:  # the last second's readings need time to arrive, under the same load
            self._fleet.offer(phase.load * self._case.capacity, await self._turn())
        self._fleet.discard_unsent()
        while self._fleet.now < end_s + DRAIN_S and not self._fleet.is_settled():
            await self._turn()

    async def _offer(self, phase: Phase, number: int) -> None:
        fleet, first_s, held_s = self._fleet, len(self.rows) - LEAD_S, 0
        fleet.begin(phase.event)
        for second in range(first_s + 1, first_s + phase.seconds + 1):
            while (now_s := fleet.now - self.began_s) < second:
                risen = min((now_s - first_s) / phase.ramp_s, 1) if phase.ramp_s else 1
                fleet.offer((LOW + risen * (phase.load - LOW)) * self._case.capacity, await self._turn())
            row = self._record(second, number)
            is_settled = not has_backlog(row) and (row["p99_ms"] or OBJECTIVE_MS) < OBJECTIVE_MS
            holds = {"settled": is_settled and risen == 1, "shrunk": row["workers"] <= 2}
            held_s = held_s + 1 if holds.get(phase.until) else 0
            if held_s > phase.hold_s:
                return

    async def _turn(self) -> float:
        """Wait for the next turn, handle what has arrived, and return the time since the last turn."""
        await asyncio.sleep(max(self._fleet.now + TURN_S - time.monotonic(), 0))
        before_s, self._fleet.now = self._fleet.now, time.monotonic()
        self._longest_turn_s = max(self._longest_turn_s, self._clock.turned(self._fleet.now, self._sample["workers"]))
        self._fleet.receive()
        return self._fleet.now - before_s

    def _read_totals(self) -> dict[str, float]:
        return {**self._fleet.totals(), "lost_s": self._clock.lost_s}

    def _record(self, second: int, phase: int) -> Row:
        fleet, before, self._totals = self._fleet, self._totals, self._read_totals()
        while line := self._samples.readline():
            self._sample = json.loads(line)
        row = self._sample | {key: total - before[key] for key, total in self._totals.items()}
        row |= {"s": second, "phase": phase, "backlog": fleet.backlog(), "factor": round(self._clock.factor, 1)}
        row |= {"p99_ms": quantile_ms(fleet.latencies_s, 0.99), "alarm_ms": quantile_ms(fleet.alarms_s, 1)}
        row["turn_ms"], self._longest_turn_s = round(1e3 * self._longest_turn_s), 0.0
        del fleet.latencies_s[:], fleet.alarms_s[:]
        self.rows.append(row)
        print(line_of(row), file=sys.stderr)
        return row

    def result(self, recoveries: int) -> dict[str, Any]:
        """Add the latencies by the second in which the readings were due to the timeline, and summarise it."""
        readings, alarms = self._fleet.latencies()
        ends_s = [self.began_s + row["s"] for row in self.rows]
        quantiles = readings.quantiles_ms(ends_s, 0.99), alarms.quantiles_ms(ends_s, 1)
        for row, p99_ms, alarm_ms in zip(self.rows, *quantiles, strict=True):
            row |= {"due_p99_ms": p99_ms, "due_alarm_ms": alarm_ms}
        summary = summary_of(self.rows, len(self._fleet.devices), 1 if self._case.shape == "peak" else 2)
        if self._case.capacity:
            summary |= throughput_of(self.rows, self._case.capacity)
        return {
            "case": self._case,
            "summary": summary | {"recoveries": recoveries},
            "ledger": self._fleet.ledger(),
            "first_workers": self.first_workers,
            "rows": self.rows,
        }


def _operations(folder: Path, began_s: float) -> list[dict[str, Any]]:
    """Return the cluster's operations, with their times since the start of the shape."""
    path = folder / "operations.json"
    return [
        {
            "at_s": round(one["started_ms"] / 1e3 - began_s, 1),
            "took_s": round(one["duration_ms"] / 1e3, 1),
            "connection_points": len(one["wanted"]["connection_point"]),
            "state": one["state"],
            "cause": one["reason"] or one.get("cause"),
        }
        for one in (json.loads(path.read_text()) if path.exists() else ())
    ]


def _recoveries(folder: Path) -> int:
    """Return how often the cluster has taken a process for dead. The benchmark itself kills none."""
    status = json.loads((folder / "status.jsonl").read_text().splitlines()[-1])
    return int(status["recovered"] + (status["recovery"] is not None))


async def measure(case: Case, deployment: Deployment, folder: Path, slowed: Mapping[str, str]) -> dict[str, Any]:
    """Offer the case's load to a running cluster, and return the result."""
    command = [
        sys.executable,
        "-P",
        *map(str, (Path(case.checkout, OWN_FOLDER, "watcher.py"), deployment.config, folder)),
    ]
    variables = inside(Path(case.checkout))["env"] | slowed
    fleet = (
        SdkFleet(deployment.mqtt, deployment.sdk, case.devices, case.filters)
        if case.sdk
        else Fleet(deployment.mqtt, case.devices)
    )
    if not case.nat and case.hosts == 1:  # a TLS client that reconnects is recognised by its address
        for index, client in enumerate([*fleet.devices, *fleet.subscribers]):
            if isinstance(client, Client):
                client.source_host = f"127.1.{index // 250}.{index % 250 + 1}"
    clock = Clock()
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=variables) as watcher:
        assert watcher.stdin is not None
        assert watcher.stdout is not None
        try:
            trial = Trial(case, fleet, clock, watcher.stdout)
            await trial.log_in()
            gc.freeze()  # a collection that visited the whole fleet would delay its readings
            os.write(watcher.stdin.fileno(), b"resume\n")
            await trial.lead_in(SETTLE_S if case.policy else 0)
            await trial.follow_shape()
            watcher.stdin.close()
            watcher.wait()
        finally:
            clock.set(FACTOR_MIN)
            await fleet.close()
    return trial.result(_recoveries(folder)) | {"operations": _operations(folder, trial.began_s)}


async def run(case: Case, folder: Path) -> None:
    slowed = {"LD_PRELOAD": os.environ.pop("LD_PRELOAD")}  # Ray's own processes and the launcher keep the real time
    os.environ["PYTHONPATH"] = str(Path(case.checkout, OWN_FOLDER, "site"))
    log = folder / "broker.log"
    with tempfile.TemporaryDirectory(prefix="kw-") as name:  # Ray's sockets need a short path
        data = Path(name)
        cluster = one_machine(case, data, log) if case.hosts == 1 else three_hosts(case, data, log, slowed)
        async with cluster as deployment:
            (folder / "result.json").write_bytes(msgspec.json.encode(await measure(case, deployment, folder, slowed)))


def main(folder: Path) -> None:
    case = msgspec.json.decode((folder / "case.json").read_bytes(), type=Case)
    if case.hosts > 1:
        isolate("bench.autoscale.trial", [str(folder)])
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the cluster is stopped
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    asyncio.run(run(case, folder))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
