"""Offer a changing load to `kittiwake up`, with a core for each process, and measure how the cluster follows it.

    python -m bench.autoscale --shape step --runs 3
    python -m bench.autoscale --sdk --shape step flood --baseline ../released
    sudo .venv/bin/python -m bench.autoscale --hosts 3 --policy configs/workers.yaml

The cluster's actors run in slowed time, so a run takes several times as long as its timeline says. A load of 1 is the
capacity of one warm worker, which a first run measures. `docs/benchmarks/scaling.md` describes the method.

    step     the load jumps from 0.05 to 3
    ramp     the same within 30 s
    flood    the load jumps to 10, which saturates eight workers
    steady   0.35 for 11 minutes
    peak     3 until the cluster has caught up, and then 0.35 until it has at most two workers
    spike    3 for three seconds
    storm    all devices reconnect at once
    hot      one device publishes without pause

The exit status is 1 if the ledger shows a fault, or if a run is invalid. The baseline's runs are only reported.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Mapping
from itertools import product
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from bench.autoscale import clock
from bench.autoscale.case import CALIBRATION, SHAPES, Case
from bench.autoscale.results import MATCHING_MIN, Calibration, failures, table_of
from bench.common.brokers import THIS_CHECKOUT
from bench.common.printing import exit_status
from bench.machines.site import NODE_CPUS
from bench.overload.mqtt.case import LIGHT_DEVICES
from bench.sweep.clients import SweepError


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser("bench.autoscale", None, __doc__, formatter_class=argparse.RawTextHelpFormatter)
    add, default = parser.add_argument, Case(str(THIS_CHECKOUT))
    add("--shape", choices=SHAPES, nargs="+", default=[default.shape], help="`calibration` only measures the capacity")
    add("--baseline", type=_absolute, help="another checkout, whose broker gets the same load in alternating runs")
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
    add("--slowdown", type=int, default=default.slowdown, help="how many times slower than a real core each is")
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
            cores = case.cores if case.hosts == 1 else NODE_CPUS
            variables = os.environ | clock.environment(Path(clocks), cores, case.slowdown)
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


def _calibrate(case: Case, folder: Path) -> tuple[Calibration, list[str]]:
    """Saturate one worker of this checkout, and return what it carries and what makes that run invalid."""
    result = run_once(replace(case, shape=CALIBRATION, hosts=1), folder)
    calibration, found = Calibration.of(result["rows"]), failures(result)
    if case.sdk and calibration.matching <= MATCHING_MIN:
        found.append(f"invalid: matching takes only {calibration.matching:.0%} of the time; raise --filters")
    return calibration, found


def _checked(parser: argparse.ArgumentParser, options: argparse.Namespace) -> Case:
    """Return the case of the first shape, or exit with a usage error."""
    case = msgspec.convert(vars(options) | {"checkout": str(THIS_CHECKOUT), "shape": options.shape[0]}, Case)
    if case.hosts > 1 and (case.plain or case.sdk or not case.policy):
        parser.error("--hosts 3 needs --policy, and allows neither --plain nor --sdk")
    if case.sdk and "storm" in options.shape:
        parser.error("a storm needs MQTT devices")
    if case.devices <= LIGHT_DEVICES or options.runs < 1 or case.slowdown < 1:
        parser.error(f"--devices must be above {LIGHT_DEVICES}, and --runs and --slowdown at least 1")
    return case


def main(arguments: list[str] | None = None) -> int:
    options = (parser := _parser()).parse_args(arguments)
    case = _checked(parser, options)
    folder = (options.folder or Path(tempfile.mkdtemp(prefix="autoscale-"))).resolve()
    shapes = [shape for shape in options.shape if shape != CALIBRATION]
    calibration, found = None, list[str]()
    if not (shapes and case.capacity):
        calibration, found = _calibrate(replace(case, seconds=None) if shapes else case, folder)
        case = replace(case, capacity=calibration.capacity)
    results: defaultdict[str, list[dict[str, Any]]] = defaultdict(list)  # by title
    for shape, _ in product(shapes, range(options.runs)):
        results[shape].append(result := run_once(replace(case, shape=shape), folder))
        found += failures(result)
        if options.baseline:
            released = replace(case, shape=shape, checkout=options.baseline)
            results[f"{shape}, baseline"].append(run_once(released, folder / "baseline"))
    _print(case, calibration, results, as_json=options.json)
    return exit_status(found)


def _print(
    case: Case, calibration: Calibration | None, results: Mapping[str, list[dict[str, Any]]], *, as_json: bool
) -> None:
    measured = calibration._asdict() if calibration else {"capacity": case.capacity}
    if as_json:
        keys = "summary", "ledger", "operations"
        runs = {title: [{key: one[key] for key in keys} for one in some] for title, some in results.items()}
        print(json.dumps({"case": msgspec.to_builtins(case), "calibration": measured, "runs": runs}))
        return
    for key, value in measured.items():
        print(f"{key:28}{value:9g}")
    for title, some in results.items():
        print(f"\n{title}", *table_of(some), sep="\n")
