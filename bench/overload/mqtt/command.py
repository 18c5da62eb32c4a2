"""Overload the broker with a fleet of MQTT devices, and check that it delivers everything that it acknowledges.

    uv run python -m bench.overload --mqtt --window 20 --timeline

A closed loop measures the capacity. An open loop then offers a multiple of it, and each device queues what it cannot
send. Twenty light devices start or end an alarm every two seconds. After a drain, a ledger compares both sides.

    missed            acknowledged readings (with QoS 0, written ones) that no subscriber received
    lag_s             the longest time by which the count of deliveries trailed the count of acknowledgements
    alarm_ms          from when a light device's reading was due until a subscriber of the alarms received it
    alarm_in_bulk_ms  the same, until the subscriber of all readings received it
    status            the faults and warnings of `kittiwake status` in the middle of the overload

`--extra` adds a subscriber of all readings, which is outside the ledger:

    mosquitto_sub, mosquitto_sub5, paho  a real client. Afterwards it drains a queue on the idle broker, for comparison.
    window-1, stalled, distant           it has a Receive Maximum of 1, stops reading, or delays its PUBACKs by 50 ms.
                                         It joins halfway, and the periods with and without it are compared.

The exit status is 1 if a reading or an alarm is missed, duplicated or reordered, a client is disconnected, or a will or
a `silent` alarm is false. With `--bars` it is also 1 if the lag exceeds 3 s, the alarms' p99 latency exceeds 1 s, the
memory is not level, a real client gets less than half of its idle rate, `window-1` costs the fleet more than a fifth of
its rate, or `stalled` delays the alarms more than on the baseline. A baseline's own failures do not affect it.
"""

import argparse
import asyncio
import dataclasses
import math
import shutil
import sys
from pathlib import Path
from typing import Any

from bench.common.brokers import THIS_CHECKOUT
from bench.common.environment import environment
from bench.common.printing import exit_status, show
from bench.overload.mqtt import table
from bench.overload.mqtt.case import Case
from bench.overload.mqtt.extras import REAL, SLOW
from bench.overload.mqtt.trial import measure

LAG_S, ALARM_MS, OF_IDLE, FLEET_RATIO = 3.0, 1000.0, 0.5, 0.8
WRONG = (
    *("missed", "duplicates", "out_of_order", "unexpected", "unacknowledged", "misordered_acks", "missed_alarms"),
    *("disconnects", "false_wills", "false_silent_alarms", "missed_controls", "lost_roles"),
)
"""Result keys that must be zero or empty for the run to pass."""
COMPARED = ("capacity_per_s", "acknowledged_per_s", "delivered_per_s", "cpu_us_per_message")


def parse(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="bench.overload --mqtt", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--checkout", type=Path, default=THIS_CHECKOUT, help="the checkout whose broker runs")
    add("--baseline", type=Path, help="another checkout, which runs each case too")
    add("--edge", action="store_true", help="run `kittiwake edge` instead of `kittiwake up`")
    add("--grow", action="store_true", help="let the cluster grow; otherwise it stays one process")
    add("--tls", action="store_true")
    add("--devices", type=int, help="busy devices")
    add("--window", type=int, help="unacknowledged readings per device")
    add("--qos", type=int, choices=(0, 1), help="of the busy devices")
    add("--subscribers", type=int, help="subscribers that divide the readings by content filters")
    add("--subscriber-window", type=int, help="their Receive Maximum")
    add("--subscriber-qos", type=int, choices=(0, 1, 2), help="the QoS of their subscriptions")
    add("--clean", action="store_true", help="give them clean sessions")
    add("--shared", action="store_true", help="make them the members of one shared subscription")
    add("--extra", choices=(*REAL, *SLOW), help="a further subscriber of all readings")
    add("--table", action="store_true", help="run a selection of cases and all extras, and print Markdown")
    add("--factor", type=float, help="offered rate as a multiple of the capacity")
    add("--seconds", type=float, help="duration of the overload")
    add("--calibrate", type=float, help="seconds of closed loop")
    add("--capacity", type=float, help="readings per second to assume, instead of running the closed loop")
    add("--drain", type=float, help="maximum seconds to wait for the backlog afterwards")
    add("--timeline", action="store_true", help="one row per second on stderr")
    add("--bars", action="store_true", help="also fail if a latency, rate or memory target is missed")
    add("--json", action="store_true", help="one JSON object on stdout")
    parser.set_defaults(**dataclasses.asdict(Case()))
    options = parser.parse_args(arguments)
    counts = options.devices, options.window, options.subscribers, options.subscriber_window
    if min(*counts, options.factor, options.seconds, options.calibrate, options.drain, options.capacity or 1) <= 0:
        parser.error("every number must be positive")
    if max(counts) > 65_535 or options.subscribers > 100:
        parser.error("at most 100 subscribers are possible, and 65,535 devices or messages in a window")
    if options.edge and options.grow:
        parser.error("an edge cannot grow")
    if not options.qos and (options.extra in REAL or options.table):
        parser.error("a real client's queue can be filled only with --qos 1")
    if (options.table or str(options.extra).startswith("mosquitto_sub")) and not shutil.which("mosquitto_sub"):
        parser.error("mosquitto_sub is not installed")
    return options


def bars_of(case: Case, results: dict[str, Any]) -> dict[str, bool]:
    """Return whether each target is met."""
    bars = {
        "lag": (results["lag_s"] or 0) <= LAG_S,
        "alarm": results["alarm_ms"]["p99"] is not None and results["alarm_ms"]["p99"] <= ALARM_MS,
        "rss": results["rss_mb"]["is_level"],
    }
    if case.extra in SLOW:  # it joins for the second half, and its queue then fills up to the quota
        del bars["rss"]
    if case.extra in REAL:
        bars["of_idle"] = (results["extra"]["of_idle"] or 0) >= OF_IDLE
    elif case.extra == "window-1":
        bars["fleet_ratio"] = (results["extra"]["fleet_ratio"] or 0) >= FLEET_RATIO
    return bars


def failures(case: Case, results: dict[str, Any], *, has_bars: bool) -> list[str]:
    """Return the names of the wrong results, and with `has_bars` also of the missed targets."""
    wrong = [name for name in WRONG if results[name]]
    if case.grow and results["status_at_end"].get("processes", 1) == 1:
        wrong.append("growth")
    return wrong + [name for name, is_met in results["bars"].items() if has_bars and not is_met]


def run_case(case: Case, options: argparse.Namespace) -> dict[str, Any]:
    """Run a case on the checkout, and then on the baseline if there is one."""
    results = asyncio.run(measure(case, options.checkout, has_timeline=options.timeline))
    results["bars"] = bars_of(case, results)
    if options.baseline:
        old = asyncio.run(measure(case, options.baseline, has_timeline=options.timeline))
        old["bars"] = bars_of(case, old)
        ratios = {name: round(results[name] / old[name], 3) for name in COMPARED if old[name]}
        if results["alarm_ms"]["p99"] and old["alarm_ms"]["p99"]:
            ratios["alarm_p99_ms"] = round(results["alarm_ms"]["p99"] / old["alarm_ms"]["p99"], 3)
        if case.extra == "stalled":
            new_ms, old_ms = (one["extra"]["with"]["alarm_ms"]["p99"] or math.inf for one in (results, old))
            results["bars"]["stalled"] = new_ms <= old_ms
        results |= {"baseline": old, "ratios": ratios}
    return results


def run_table(common: Case, options: argparse.Namespace) -> list[str]:
    """Run all cases, print each row when it is complete, and return the failures."""
    output, documents, failed = sys.stderr if options.json else sys.stdout, {}, []
    print(table.HEAD, file=output, flush=True)
    for name, case in table.cases(common).items():
        results = run_case(case, options)
        for broker, own in (("checkout", results), ("baseline", results.get("baseline"))):
            if own:
                print(table.row(name, broker, own, failures(case, own, has_bars=True)), file=output, flush=True)
        documents[name] = results | {"case": dataclasses.asdict(case)}
        failed += [f"{one} ({name})" for one in failures(case, results, has_bars=options.bars)]
    if options.json:
        show({"cases": documents, "environment": environment()}, as_json=True)
    return failed


def main(arguments: list[str] | None = None) -> int:
    options = parse(arguments)
    case = Case(**{field.name: getattr(options, field.name) for field in dataclasses.fields(Case)})
    if options.table:
        return exit_status(run_table(case, options))
    results = run_case(case, options)
    show(results | {"case": dataclasses.asdict(case), "environment": environment()}, as_json=options.json)
    return exit_status(failures(case, results, has_bars=options.bars))
