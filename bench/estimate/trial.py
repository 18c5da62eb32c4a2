"""Starts the brokers, and measures one load."""

import contextlib
import json
import statistics
import subprocess
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from bench.common.brokers import command_process, inside, kittiwake_of
from bench.common.certificates import certificates
from bench.common.process import free_ports
from bench.estimate.fleet import Fleet
from bench.estimate.loads import Load
from bench.overload.mqtt.network import Address
from bench.sweep.devices import CONDITIONS

SHARES = (0.15, 0.5)
"""The fractions of the true capacity at which the estimate is read."""
PORTS = 40
"""The free ports from each configured one on."""
WATCHER = "bench/autoscale/watcher.py"


class Setup(NamedTuple):
    """The options of a run. `command.py` documents each."""

    checkout: Path
    command: str
    seconds: float


class Result(NamedTuple):
    """The capacities of one worker, in readings per second."""

    saturated_per_s: list[float]
    """The throughputs before and after the estimates. They differ if the machine's speed has changed."""
    estimated_per_s: list[float | None]
    """At each of SHARES. None if the status had no estimate."""

    @property
    def true_per_s(self) -> float:
        return statistics.fmean(self.saturated_per_s)

    @property
    def ratios(self) -> list[float | None]:
        return [one and one / self.true_per_s for one in self.estimated_per_s]


async def measure(load: Load, setup: Setup) -> Result:
    """Saturate one worker, then read the estimates of a fresh one, and then saturate that too."""
    async with worker(load, setup) as (fleet, _):
        fleet.saturate(setup.seconds / 4)
        before_per_s = fleet.saturate(0.75 * setup.seconds)
    estimates = []
    async with worker(load, setup) as (fleet, folder):
        for share in SHARES:
            with _watching(setup.checkout, folder) as statuses:
                fleet.offer(share * before_per_s, 1.5 * setup.seconds)
            later = statuses[len(statuses) // 3 :]
            found = [one["load"]["capacity_per_s"] for one in later if one["load"]["capacity_per_s"]]
            estimates.append(statistics.median(found) if found else None)
        fleet.settle()
        after_per_s = fleet.saturate(0.75 * setup.seconds)
    return Result([before_per_s, after_per_s], estimates)


@contextlib.asynccontextmanager
async def worker(load: Load, setup: Setup) -> AsyncIterator[tuple[Fleet, Path]]:
    """Start a broker, and yield the load's clients, which have logged in, and the broker's folder."""
    with tempfile.TemporaryDirectory(prefix="kw-") as folder:  # Ray's sockets need a short path
        port, authority = free_ports(2 * PORTS), None
        sections: dict[str, Any] = {"client_port": {"port": port}, "mqtt": {"port": port + PORTS}}
        sections["processes"] = {"placement": "shared"}  # otherwise the logins or the filters could add a worker
        if setup.command == "up":
            sections["web"] = {"enabled": False}
        if load.has_tls:
            files, authority = certificates(folder)
            sections["client_port"]["tls"] = msgspec.to_builtins(files)
        if load.rule == "condition":
            sections["conditions"] = CONDITIONS
        if load.has_output:
            sections["output"] = {"path": "output", "all": True}
        async with command_process(setup.command, folder, setup.checkout, **sections):
            with contextlib.closing(Fleet(load, Address(port + PORTS, authority), Address(port, authority))) as fleet:
                fleet.log_in()
                yield fleet, Path(folder)


@contextlib.contextmanager
def _watching(checkout: Path, folder: Path) -> Iterator[list[dict[str, Any]]]:
    """Yield a list, which after the block has the broker's status of every half second."""
    statuses: list[dict[str, Any]] = []
    command = [kittiwake_of(checkout)[0], "-P", str(checkout / WATCHER), str(folder / "config.yaml"), str(folder)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, **inside(checkout)):
        yield statuses
    statuses += map(json.loads, (folder / "status.jsonl").read_text().splitlines())
