"""Offer a changing load to `kittiwake up`, with a core for each process, and measure how the cluster follows it.

    python -m bench.autoscale --shape step --runs 3
    sudo .venv/bin/python -m bench.autoscale --hosts 3 --policy configs/workers.yaml
    python -m bench.autoscale --shape peak --policy configs/workers.yaml --checkout ../released --capacity 5000

The cluster's actors run in slowed time, so a run takes several times as long as its timeline says. A load of 1 is the
capacity of one worker, which a first run measures. `docs/benchmarks/scaling.md` describes the method.

    step     the load jumps from 0.05 to 3
    ramp     the same within 30 s
    steady   0.35 for 11 minutes
    peak     3 until the cluster has caught up, and then 0.35 until it has at most two workers
    spike    3 for three seconds
    storm    all devices reconnect at once
    hot      one device publishes without pause

The exit status is 1 if the ledger shows a fault, or if a run is invalid.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import msgspec

from bench.autoscale import clock
from bench.autoscale.case import CALIBRATION, SHAPES, Case
from bench.autoscale.results import failures, table_of
from bench.common.brokers import THIS_CHECKOUT
from bench.common.printing import exit_status
from bench.machines.site import NODE_CPUS
from bench.overload.mqtt.case import LIGHT_DEVICES
from bench.sweep.clients import SweepError


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser("bench.autoscale", None, __doc__, formatter_class=argparse.RawTextHelpFormatter)
    add, default = parser.add_argument, Case(str(THIS_CHECKOUT))
    add("--shape", choices=SHAPES, default=default.shape, help="`calibration` only measures the capacity")
    add("--checkout", type=_absolute, default=default.checkout, help="the checkout whose broker runs")
    add("--policy", type=_absolute, help="a scaling policy; without one, the cluster has the default settings")
    add("--capacity", type=float, default=0.0, help="readings per second at a load of 1; skips the calibration")
    add("--devices", type=int, default=default.devices)
    add("--plain", action="store_true", help="use no TLS")
    add("--nat", action="store_true", help="give all clients one IP address, instead of one each")
    add("--sdk", action="store_true", help="publish through SDK gateways, and add heavy filters")
    add("--filters", type=int, default=default.filters, help="the number of heavy filters with --sdk")
    add("--hosts", type=int, choices=(1, 3), default=1, help="3 needs root and --policy; the calibration uses 1")
    add("--seconds", type=int, help="a fixed length for the shape's last phase")
    add("--cores", type=int, default=default.cores, help="the cores that the cluster sees on one host")
    add("--runs", type=int, default=1)
    add("--folder", type=Path, help="where each run keeps its result, operations and log; by default a temporary one")
    add("--json", action="store_true", help="print the summaries as JSON")
    return parser


def _absolute(path: str) -> str:
    if not Path(path).exists():
        raise argparse.ArgumentTypeError(f"{path} does not exist")
    return str(Path(path).resolve())


def run_once(case: Case, parent: Path) -> dict[str, Any]:
    """Run a case in a new folder below `parent`, and return its result. Raises CalledProcessError."""
    number = 1 + max((int(one.name.rpartition("-")[2]) for one in parent.glob(f"{case.shape}-[0-9]*")), default=0)
    (folder := parent / f"{case.shape}-{number}").mkdir(parents=True)
    (folder / "case.json").write_bytes(msgspec.json.encode(case))
    print(f"{folder}: {case}", file=sys.stderr)
    with tempfile.TemporaryDirectory() as clocks:
        try:
            variables = os.environ | clock.environment(Path(clocks), case.cores if case.hosts == 1 else NODE_CPUS)
        except SweepError as error:
            sys.exit(f"bench.autoscale: {error}")
        command = [sys.executable, "-m", "bench.autoscale.trial", str(folder)]
        subprocess.run(command, env=variables, cwd=THIS_CHECKOUT, check=True)
    result: dict[str, Any] = json.loads((folder / "result.json").read_text())
    for one in result["operations"]:
        print(
            "{at_s:7} s, for {took_s} s: {connection_points} connection points, {state}; {cause}".format(**one),
            file=sys.stderr,
        )
    return result


def capacity_of(calibration: dict[str, Any]) -> float:
    """Return the saturated worker's throughput, after a third of the time for warming up."""
    acked = [row["acked"] for row in calibration["rows"] if row["s"] > 0]
    return float(round(statistics.mean(acked[len(acked) // 3 :])))


def main(arguments: list[str] | None = None) -> int:
    options = (parser := _parser()).parse_args(arguments)
    case = msgspec.convert(vars(options), Case)
    if case.hosts > 1 and (case.plain or case.sdk or not case.policy):
        parser.error("--hosts 3 needs --policy, and allows neither --plain nor --sdk")
    if case.sdk and case.shape == "storm":
        parser.error("a storm needs MQTT devices")
    if case.devices <= LIGHT_DEVICES or options.runs < 1:
        parser.error(f"--devices must be above {LIGHT_DEVICES}, and --runs at least 1")
    folder = (options.folder or Path(tempfile.mkdtemp(prefix="autoscale-"))).resolve()
    calibrations = []
    if case.shape == CALIBRATION or not case.capacity:
        seconds = case.seconds if case.shape == CALIBRATION else None
        calibrations.append(
            run_once(msgspec.structs.replace(case, shape=CALIBRATION, seconds=seconds, hosts=1), folder)
        )
        case = msgspec.structs.replace(case, capacity=capacity_of(calibrations[0]))
    results = [] if case.shape == CALIBRATION else [run_once(case, folder) for _ in range(options.runs)]
    if options.json:
        runs = [{key: one[key] for key in ("summary", "ledger", "operations")} for one in results]
        print(json.dumps({"case": msgspec.to_builtins(case), "runs": runs}))
    else:
        print(f"{'capacity':28}{case.capacity:9.0f}", *(table_of(results) if results else ()), sep="\n")
    return exit_status([failure for one in calibrations + results for failure in failures(one)])
