"""Measure what clients lose, and how long they wait, when a cluster of several machines loses one.

    sudo .venv/bin/python -m bench.machines --json
    sudo .venv/bin/python -m bench.machines --plan wipe:coordinator,cut:node2,wipe:head --logs /tmp/logs
    sudo .venv/bin/python -m bench.machines --plan failover,flap:node1,wipe-two:coordinator

Ray's head and three nodes run in namespaces of their own and share no directory. PostgreSQL, HAProxy and
SeaweedFS run beside them. The SDK and MQTT clients can reach only HAProxy. See faults.py for the faults. A fault lasts
until every subscriber receives from every publisher again, and the next begins when the cluster has repaired itself.

    pause_s       the longest gap between one publisher's readings at one subscriber, until the fault is repaired;
                  for `store`, `wipe-with-store` and `wipe-with-head`, the gap after the outage, without the outage
    return_s      the same after the repair, while the machine rejoins and gets its share of the processes
    lost          acknowledged readings that a subscriber never received
    duplicated    repeated deliveries without the `redelivered` flag or MQTT's DUP flag
    redelivered   repeated deliveries with such a flag, or of a message that its device sent again as a new one
    out_of_order  readings that arrived after a later reading of the same publisher
    missing       readings that an offline session, the retained readings or the matched output lack at the end
    capture       readings found in the packets between machines, and as a control in those to PostgreSQL (no TLS)

The exit status is 1 if a reading was lost, missing, duplicated, out of order or visible between machines, or if the
capture did not work.
"""

from __future__ import annotations

import argparse
import contextlib
import inspect
import itertools
import json
import resource
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from bench.common.environment import environment
from bench.common.process import run
from bench.machines import faults, upgrade
from bench.machines.capture import Capture
from bench.machines.clients import MARKER, Clients
from bench.machines.hosts import BRIDGE_ADDRESS, Host, isolate
from bench.machines.site import Site, install, missing_from_output, start_cluster
from cluster.errors import KittiwakeError

STABLE_S = 3.0
WRONG = ("lost", "duplicated", "out_of_order")


def parse_arguments(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "bench.machines",
        description=inspect.cleandoc(__doc__),
        epilog=upgrade.__doc__,
        formatter_class=argparse.RawTextHelpFormatter,
    )
    parser.add_argument("--faults", type=int, default=33, help="how many faults of the standard schedule to inject")
    parser.add_argument(
        "--plan",
        help="faults as KIND:HOST,...; HOST is head (the default), node1, node2, node3 or coordinator\n"
        f"KIND is one of {', '.join(faults.KINDS)}",
    )
    parser.add_argument(
        "--redis", action="store_true", help="keep the tables of Ray's head in Redis, as --previous also does"
    )
    parser.add_argument("--upgrade", action="store_true", help="measure upgrades instead of faults; see below")
    parser.add_argument("--devices", type=int, default=1000, help="with --upgrade, the size of the mixed fleet")
    parser.add_argument(
        "--sessions",
        type=int,
        default=10_000,
        help="with --upgrade, persistent sessions; those beyond the fleet's are offline",
    )
    parser.add_argument("--previous", type=Path, help="with --upgrade, a checkout of the release that runs first")
    parser.add_argument(
        "--hold",
        type=float,
        default=15.0,
        help="the shortest duration of a fault, or the time before an upgrade, in seconds",
    )
    parser.add_argument("--timeout", type=float, default=120.0, help="how long to wait for each step, in seconds")
    parser.add_argument("--logs", type=Path, help="a new folder in which to keep the hosts' logs and disks")
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    return parser.parse_args(arguments)


class Trial:
    """Injects faults into a running cluster, and records their effect on the clients."""

    def __init__(self, site: Site, clients: Clients, options: argparse.Namespace) -> None:
        self._site = site
        self._clients = clients
        self._ledger = clients.ledger
        self._options = options
        self._status: dict[str, Any] = {}

    def run(self) -> dict[str, Any]:
        site = self._site
        start_cluster(site)
        captures = {
            "between_machines": Capture(f"tcp and not host {BRIDGE_ADDRESS}", MARKER),
            "to_postgresql": Capture(f"tcp port {site.postgres.address[1]}", MARKER),
        }
        self._wait_until_repaired()
        self._clients.start(site.password, site.image / "ca.pem", self._options.timeout)
        self._wait_for_service()
        marks, rows = [dict.fromkeys(self._ledger.sent, 0)], []
        for name, host in self._plan():
            rows.append(self._inject(name, host))
            marks.append(self._ledger.mark())
            print(rows[-1], file=sys.stderr)
        self._wait_for_service()
        missing = self._clients.finish(self._options.timeout) | {"output": missing_from_output(site, self._ledger)}
        marks[-1] = self._ledger.mark()
        for (subscriber, publisher), stream in self._ledger.streams.items():
            if stream.repeats:
                print(f"{subscriber} received again from {publisher} (n, flagged): {stream.repeats}", file=sys.stderr)
        for row, (first, last) in zip(rows, itertools.pairwise(marks), strict=True):
            row |= self._ledger.count(first, last)
        return {
            "faults": rows,
            "acknowledged": sum(marks[-1].values()),
            **self._ledger.count(dict.fromkeys(self._ledger.sent, 0), marks[-1]),
            "missing": missing,
            "capture": {name: capture.stop() for name, capture in captures.items()},
        }

    def _plan(self) -> Iterator[tuple[str, Host]]:
        if self._options.plan is None:
            yield from itertools.islice(faults.schedule(self._site), self._options.faults)
            return
        hosts = (self._site.head, *self._site.nodes)
        for step in self._options.plan.split(","):
            name, _, wanted = step.partition(":")
            yield name, next(host for host in hosts if (wanted or "head") in (host.name, self._role_of(host)))

    def _role_of(self, host: Host) -> str:
        if host is self._site.head:
            return "head"
        return "coordinator" if self._status["coordinator"]["host"] == host.address else "node"

    def _inject(self, name: str, host: Host) -> dict[str, Any]:
        kind = faults.KINDS[name]
        row: dict[str, Any] = {"fault": name, "host": host.name, "role": self._role_of(host)}
        begin = time.monotonic()
        with kind.inject(self._site, host):
            time.sleep(self._options.hold)
            if not kind.stops_service:
                self._wait_for_service()
            repair = time.monotonic()
        if kind.stops_service:
            begin = time.monotonic()
            self._wait_for_service()
            repair = time.monotonic()
        if not kind.is_final:
            self._wait_until_repaired()
        self._wait_for_service()
        end = time.monotonic()
        times = {"pause_s": self._ledger.pause_s(begin, repair), "return_s": self._ledger.pause_s(repair, end)}
        return row | {key: round(value, 1) for key, value in (times | {"took_s": end - begin}).items()}

    def _wait_for_service(self) -> None:
        mark = self._ledger.mark()
        self._wait("every subscriber receives from every publisher", lambda: self._ledger.has_passed(mark), 0.1)

    def _wait_until_repaired(self) -> None:
        """Wait until the status has reported for STABLE_S that any machine may be lost.

        A single report is not enough, because a replaced coordinator answers for a moment when its machine is back.
        """
        since = time.monotonic()

        def is_repaired() -> bool:
            nonlocal since
            with contextlib.suppress(KittiwakeError):  # no coordinator answers yet
                self._status = self._site.status()
                if _is_whole(self._status, len(self._site.nodes)):
                    return time.monotonic() - since >= STABLE_S
            since = time.monotonic()
            return False

        self._wait("the cluster has repaired itself", is_repaired, 0.5)

    def _wait(self, what: str, condition: Callable[[], bool], interval_s: float) -> None:
        deadline = time.monotonic() + self._options.timeout
        while not condition():
            self._clients.check()
            if time.monotonic() > deadline:
                raise TimeoutError(f"timed out waiting until {what}; the last status was {json.dumps(self._status)}")
            time.sleep(interval_s)


def _is_whole(status: dict[str, Any], node_count: int) -> bool:
    machines = [row for row in status["machines"] if row["state"] == "up" and row["cpus"]]
    ready = [row for row in machines if row["spares"] >= row["spares_wanted"]]
    hosts = {row.get("host") for row in status["members"] if row["layer"] == "connection_point"}
    risks = set(status["risks"])
    is_calm = status["state"] == "serving" and (status["operation"] or {}).get("state") != "running"
    return is_calm and len(ready) == len(hosts) == node_count and risks <= {"no_synchronous_standby"}


def has_failed(results: dict[str, Any]) -> bool:
    if any([*(results[key] for key in WRONG), *results["missing"].values()]):
        return True
    if "upgrades" in results:
        return bool(results["fleet_faults"] or (results["wills"] and not results["wills_excused"]))
    between, control = results["capture"]["between_machines"], results["capture"]["to_postgresql"]
    is_blind = not between["bytes"] or not control["readings"]  # a failed tcpdump finds no readings either
    return bool(between["readings"] or is_blind)


def main() -> int:
    options = parse_arguments(sys.argv[1:])
    isolate("bench.machines", sys.argv[1:])
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    described = environment()
    clients = Clients()
    with contextlib.ExitStack() as stack:
        work = options.logs or Path(stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        work.mkdir(exist_ok=options.logs is None)
        has_standby = "failover" in (options.plan or "")
        has_redis = options.redis or options.previous is not None
        site = stack.enter_context(
            install(work.resolve(), has_standby=has_standby, has_redis=has_redis, boots=not options.upgrade)
        )
        if options.upgrade:
            results = run(upgrade.UpgradeTrial(site, clients, options).run()) | described
        else:
            results = Trial(site, clients, options).run() | described
    print(json.dumps(results, indent=None if options.json else 2))
    return int(has_failed(results))
