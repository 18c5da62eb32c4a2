"""Runs one case against one checkout: logins, a closed loop, the overload, and the drain."""

import asyncio
import contextlib
import math
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from bench.common.brokers import RunningBroker, own_broker
from bench.common.certificates import certificates
from bench.common.measurements import quantiles_ms
from bench.common.process import cpu_s, tree_cpu_s
from bench.common.workers import Workers
from bench.overload.mqtt import extras, watch
from bench.overload.mqtt.case import CONDITIONS, SILENT_S, Case
from bench.overload.mqtt.fleet import Fleet
from bench.overload.mqtt.ledger import Curve, Sent, audit, worst_lag_s
from bench.overload.mqtt.network import Address, call, start, stop
from bench.overload.mqtt.subscribers import Observations, Subscribers, Timings

QUIET_S, STUCK_S = 10.0, 60.0
"""The drain ends after this long without progress: the first if everything is acknowledged, otherwise the second."""
IDLE_QUEUE = 100_000
"""The messages queued for a real subscriber, fewer than a session keeps by default."""
FLEET, SUBSCRIBERS, EXTRA = "fleet", "subscribers", "extra"


async def measure(case: Case, checkout: Path, *, has_timeline: bool = False) -> dict[str, Any]:
    """Start the checkout's broker, run the case, and return the results."""
    with tempfile.TemporaryDirectory(prefix="kittiwake-overload-") as directory:
        sections: dict[str, Any] = {"conditions": CONDITIONS, "timing": {}}
        if not case.grow and not case.edge:
            sections["processes"] = {"placement": "shared"}
        authority = None
        if case.tls:
            files, authority = certificates(directory)
            sections["client_port"] = {"port": 0, "tls": msgspec.to_builtins(files)}
        async with own_broker("edge" if case.edge else "up", directory, None, checkout, **sections) as broker:
            trial = Trial(case, broker, Address(broker.port, authority), has_timeline=has_timeline)
            try:
                return await trial.run(directory, checkout)
            finally:
                await trial.close()


def latencies_ms(timings: Timings, begin: float, end: float) -> dict[str, float | None]:
    """Return the latencies of the events that were due in a period."""
    quantiles = quantiles_ms(np.array([done - due for due, done in timings if begin <= due < end]))
    return {name: quantiles[name] for name in ("p50", "p99", "max")}


class Trial:
    """Drives the load generators' processes through the phases."""

    def __init__(self, case: Case, broker: RunningBroker, address: Address, *, has_timeline: bool) -> None:
        self._case, self._broker, self._address, self._has_timeline = case, broker, address, has_timeline
        self._workers, self._calling = Workers(), asyncio.Lock()
        self._begin = self._end = self._joined_at = self._sampled_at = 0.0
        self._counts: dict[str, int] = {}

    async def close(self) -> None:
        await stop(self._workers)

    async def run(self, directory: str, checkout: Path) -> dict[str, Any]:
        case, log = self._case, Path(directory, "stderr")
        await self._start(SUBSCRIBERS, Subscribers)
        await self._start(FLEET, Fleet)
        if case.extra in extras.SLOW:
            await self._start(EXTRA, extras.SlowExtra)
        log_lines = log.read_bytes().count(b"\n")
        await self._call(SUBSCRIBERS, "start_probes", await self._call(FLEET, "start_alarms"))
        async with asyncio.TaskGroup() as tasks:
            with contextlib.ExitStack() as stack:
                count = await self._start_real_extra(stack)
                capacity = case.capacity or await self._calibrate()
                status = tasks.create_task(self._halfway())
                if case.grow:
                    growth = tasks.create_task(watch.ensure_growth(self._broker, directory, checkout, case.seconds))
                before = count()
                costs = await self._overload(capacity * case.factor)
                extra_count = await self._call(EXTRA, "count") if case.extra in extras.SLOW else count() - before
            at_end = tasks.create_task(watch.verdict(self._broker))
            drain_s = await self._drain()
        devices, acknowledged = await self._call(FLEET, "ledger")
        seen: Observations = await self._call(SUBSCRIBERS, "observations")
        results = {
            "capacity_per_s": round(capacity),
            "offered_per_s": round(capacity * case.factor),
            **self._results(devices, acknowledged, seen),
            **costs,
            "drain_s": round(drain_s, 1),
            "status": status.result(),
            "status_at_end": at_end.result(),
            "lost_roles": at_end.result().get("lost_roles"),
            "growth": growth.result() if case.grow else None,
            "log_lines": log.read_bytes().count(b"\n") - log_lines,
        }
        if case.extra in extras.REAL:
            results["extra"] = await self._compare_with_idle(extra_count / case.seconds, capacity)
        elif case.extra:
            results["extra"] = self._compare_periods(extra_count, acknowledged if case.qos else seen.delivered, seen)
        return results

    async def _start_real_extra(self, stack: contextlib.ExitStack) -> Callable[[], int]:
        """Start the real subscriber if the case has one, and return its counter."""
        if self._case.extra not in extras.REAL:
            return lambda: 0
        count = stack.enter_context(extras.real_subscriber(self._case.extra, self._address))
        await extras.first_message(count)  # from a light device
        return count

    async def _halfway(self) -> dict[str, Any]:
        """Return the status halfway. A slow extra joins afterwards, so that the command's cost does not affect it."""
        status = await watch.verdict(self._broker, self._case.seconds / 2)
        if self._case.extra in extras.SLOW:
            self._joined_at = time.monotonic()
            await self._call(EXTRA, "join")
        return status

    async def _compare_with_idle(self, per_s: float, capacity: float) -> dict[str, Any]:
        """Fill the queue of the real subscriber while it is offline, and compare its rate with that of the drain."""
        queued = min(IDLE_QUEUE, round(2 * capacity))
        await self._call(FLEET, "fill", queued)
        await self._drain()
        idle_per_s = await extras.idle_rate(str(self._case.extra), self._address, queued)
        of_idle = round(per_s / idle_per_s, 3) if idle_per_s else None
        return {"per_s": round(per_s), "idle_per_s": round(idle_per_s), "of_idle": of_idle}

    def _compare_periods(self, count: int | None, fleet: Curve, seen: Observations) -> dict[str, Any]:
        """Compare the fleet's rate and the alarms' latency before and after the slow subscriber has joined."""
        if count is None:
            raise RuntimeError("the extra subscriber had not subscribed by the end of the overload; raise --seconds")
        periods = {"without": (self._begin, self._begin + self._case.seconds / 2), "with": (self._joined_at, self._end)}
        rates = {name: fleet.rate(*period) for name, period in periods.items()}
        return {
            "per_s": round(count / (self._end - self._joined_at)),
            "fleet_ratio": round(rates["with"] / rates["without"], 3) if rates["without"] else None,
        } | {
            name: {"fleet_per_s": round(rates[name]), "alarm_ms": latencies_ms(seen.timings["alarm"], *period)}
            for name, period in periods.items()
        }

    async def _call(self, name: str, method: str, *arguments: Any) -> Any:
        async with self._calling:
            return await call(self._workers, name, method, *arguments)

    async def _start(self, name: str, kind: type) -> None:
        await start(self._workers, name, kind, self._address, self._case)

    async def _calibrate(self) -> float:
        """Return the acknowledged rate in a closed loop, whose first third warms up."""
        await self._call(FLEET, "close_loop")
        await asyncio.sleep(self._case.calibrate / 3)
        before, began = await self._call(FLEET, "counts"), time.monotonic()
        await asyncio.sleep(self._case.calibrate * 2 / 3)
        after = await self._call(FLEET, "counts")
        if after["acknowledged"] == before["acknowledged"]:
            raise RuntimeError("the broker acknowledged nothing in the closed loop; raise --calibrate")
        return float(after["acknowledged"] - before["acknowledged"]) / (time.monotonic() - began)

    async def _overload(self, per_s: float) -> dict[str, Any]:
        """Run the open loop, and return what it has cost."""
        case, sizes = self._case, []
        self._begin = await self._call(FLEET, "offer", per_s)
        before, cpu_before = await self._sample(), self._cpu_s()
        for second in range(1, math.ceil(case.seconds) + 1):
            await asyncio.sleep(self._begin + min(second, case.seconds) - time.monotonic())
            sizes.append(watch.sizes_of(self._broker, may_grow=case.grow))
            await self._sample(rss_mb=round(sum(sizes[-1].values())))
        self._end = await self._call(FLEET, "stop")
        used = {name: seconds - cpu_before[name] for name, seconds in self._cpu_s().items()}
        counter = "acknowledged" if case.qos else "delivered"
        return {
            "sent_per_s": round((self._counts["sent"] - before["sent"]) / case.seconds),
            "rss_mb": watch.memory(sizes),
            "cpu_us_per_message": round(1e6 * used["broker"] / max(self._counts[counter] - before[counter], 1), 1),
            "cores": {name: round(seconds / case.seconds, 2) for name, seconds in used.items()},
        }

    def _cpu_s(self) -> dict[str, float]:
        generators = {name: cpu_s(self._workers.pids[name]) for name in (FLEET, SUBSCRIBERS)}
        return {"broker": tree_cpu_s(self._broker.root_pid)} | generators

    async def _drain(self) -> float:
        """Wait until everything has arrived or nothing moves, and return the time until the last progress."""
        began = progressed_at = time.monotonic()
        progress, patience_s = None, STUCK_S
        while time.monotonic() < min(progressed_at + patience_s, began + self._case.drain):
            await asyncio.sleep(1)
            counts = await self._sample()
            patience_s = STUCK_S if counts["in_flight"] else QUIET_S
            if progress != (progress := (counts["acknowledged"], counts["delivered"], counts["alarms"])):
                progressed_at = time.monotonic()
            elif not counts["in_flight"] and counts["delivered"] == counts["sent"]:
                break
        return progressed_at - began

    async def _sample(self, **more: int) -> dict[str, int]:
        """Return the generators' counters, and print a row of the timeline."""
        fleet, now = await self._call(FLEET, "counts"), time.monotonic()
        subscribers = await self._call(SUBSCRIBERS, "counts", self._sampled_at)
        counts: dict[str, int] = fleet | subscribers
        counts["disconnects"] += fleet["disconnects"]
        if self._has_timeline and self._counts:
            row = {name: counts[name] - self._counts[name] for name in ("sent", "acknowledged", "delivered")}
            row["behind"] = counts["acknowledged" if self._case.qos else "sent"] - counts["delivered"]
            row |= {name: count for name, count in counts.items() if name.endswith(("_ms", "disconnects"))} | more
            cells = " ".join(f"{name}={count:<{4 if name.endswith('_ms') else 6}}" for name, count in row.items())
            print(f"{now - self._begin:4.0f} s {cells.rstrip()}", file=sys.stderr, flush=True)
        self._counts, self._sampled_at = counts, now
        return counts

    def _results(self, devices: list[Sent], acknowledged: Curve, seen: Observations) -> dict[str, Any]:
        case, begin, end = self._case, self._begin, self._end
        disconnects = self._counts["disconnects"]
        controls = ["control_will", *(["control_silent"] if case.seconds > 1.5 * SILENT_S else [])]
        return {
            "acknowledged_per_s": round(acknowledged.rate(begin, end)) if case.qos else None,
            "delivered_per_s": round(seen.delivered.rate(begin, end)),
            **audit(devices, seen.received, is_shared=case.shared),
            "misordered_acks": self._counts["misordered_acks"],
            "lag_s": round(worst_lag_s(acknowledged, seen.delivered, begin), 2) if case.qos else None,
            **({} if case.qos else {"lag_note": "QoS 0 has no acknowledgements; see alarm_in_bulk_ms"}),
            **{f"{name}_ms": latencies_ms(timings, begin, end) for name, timings in seen.timings.items()},
            "missed_alarms": sum(one.acknowledged for one in devices[case.devices :]) - len(seen.timings["alarm"]),
            "disconnects": 0 if case.moves_disconnect else disconnects,
            "reconnects_after_moves": disconnects if case.moves_disconnect else 0,
            "false_wills": len(seen.absences["will"]),
            # Later alarms are true, because the devices have stopped.
            "false_silent_alarms": sum(arrival < end + SILENT_S / 2 for arrival in seen.absences["silent"]),
            "missed_controls": [name for name in controls if not seen.absences[name]],
        }
