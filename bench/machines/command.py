"""Measure what clients lose, and how long they wait, when a cluster of several machines loses one.

    sudo .venv/bin/python -m bench.machines --json
    sudo .venv/bin/python -m bench.machines --plan wipe:coordinator,cut:node2,wipe:head --logs /tmp/logs
    sudo .venv/bin/python -m bench.machines --plan failover,flap:node1,wipe-two:coordinator
    sudo .venv/bin/python -m bench.machines --plan servers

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
    false_alarms  alarms of a `silent 10s` rule for the publishers, all of which are alive

A partial fault is repaired after --patience at the latest, and has further results. A time is null if the event did not
happen.

    served_s      from the fault until the last gap of 2 s or more has ended; null if it ended only with the repair
    evicted       the nodes that lost all their slices
    recoveries    the recoveries until the cluster has repaired itself
    dropped       the packets that the cut paths dropped; 0 if the fault was never felt, and for `reload-cut`
    left_s        from the fault until HAProxy has closed all of the `connections` that it had to the node
    ready         each node's answers to `/ready` during the fault, with the time of each change
    status        the faults and warnings of the status during the fault, with the time at which each appeared
    healthy_s     from the repair until the status has no fault
    alarm_late_s  how long after its 10 s the alarm arrives for a device that dies after the repair; a timer is
                  always delayed by `folding.grace_ms`, which is 3 s

The exit status is 1 if a reading was lost, missing, duplicated, out of order or visible between machines, or if the
capture did not work.
"""

import argparse
import contextlib
import inspect
import itertools
import json
import math
import resource
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from bench.common.environment import environment
from bench.common.process import run
from bench.machines import balancer, faults, upgrade
from bench.machines.capture import Capture
from bench.machines.clients import MARKER, MQTT_PORT, Clients
from bench.machines.hosts import BRIDGE_ADDRESS, Host, isolate
from bench.machines.observer import Observer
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
        help="faults as KIND:HOST,...; HOST is head (the default), node1, node2, node3, coordinator, node,\n"
        "busiest or writer; see faults.py\n"
        f"KIND is one of {', '.join(faults.KINDS)}\nThe plans of partial faults are {', '.join(faults.PARTIAL_PLANS)}",
    )
    parser.add_argument("--redis", action="store_true", help="keep the tables of Ray's head in Redis")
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
    parser.add_argument(
        "--patience",
        type=float,
        default=30.0,
        help="after how many seconds a partial fault is repaired, although it still stops the service",
    )
    parser.add_argument("--timeout", type=float, default=120.0, help="how long to wait for each step, in seconds")
    parser.add_argument("--logs", type=Path, help="a new folder in which to keep the hosts' logs and disks")
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    options = parser.parse_args(arguments)
    if options.plan and not options.upgrade:
        options.plan = faults.PARTIAL_PLANS.get(options.plan, options.plan)
        if unknown := _kinds_in(options.plan) - faults.KINDS.keys():
            parser.error(f"--plan has unknown faults: {', '.join(sorted(unknown))}")
    return options


def _kinds_in(plan: str) -> set[str]:
    return {step.partition(":")[0] for step in plan.split(",")}


class Trial:
    """Injects faults into a running cluster, and records their effect on the clients."""

    def __init__(self, site: Site, clients: Clients, options: argparse.Namespace) -> None:
        self._site = site
        self._clients = clients
        self._ledger = clients.ledger
        self._options = options
        self._status: dict[str, Any] = {}
        self._dying_devices = (f"dying-{number}" for number in itertools.count())

    def run(self) -> dict[str, Any]:
        site = self._site
        start_cluster(site)
        captures = {
            "between_machines": Capture(f"tcp and not host {BRIDGE_ADDRESS}", MARKER),
            "to_postgresql": Capture(f"tcp port {site.postgres.address[1]}", MARKER),
        }
        self._wait_until_repaired()
        self._clients.start(site.password, site.image / "ca.pem", self._options.timeout)
        self._clients.subscribe_to_alarms(self._options.timeout)
        self._wait_for_service()
        marks, rows = [dict.fromkeys(self._ledger.sent, 0)], []
        counted = time.monotonic()
        for name, host in self._plan():
            row: dict[str, Any] = {"fault": name, "host": host.name, "role": self._role_of(host)}
            row |= (self._inject_partial if name in faults.PARTIAL else self._inject)(faults.KINDS[name], host)
            previous, counted = counted, time.monotonic()
            rows.append(row | {"false_alarms": self._clients.alarms.count(self._ledger.sent, previous, counted)})
            marks.append(self._ledger.mark())
            print(rows[-1], file=sys.stderr)
        self._wait_for_service()
        false_alarms = self._clients.alarms.count(self._ledger.sent, 0, math.inf)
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
            "false_alarms": false_alarms,
            "missing": missing,
            "capture": {name: capture.stop() for name, capture in captures.items()},
        }

    def _plan(self) -> Iterator[tuple[str, Host]]:
        if self._options.plan is None:
            yield from itertools.islice(faults.schedule(self._site), self._options.faults)
            return
        for step in self._options.plan.split(","):
            name, _, wanted = step.partition(":")
            yield name, self._host(wanted or "head")

    def _host(self, wanted: str, besides: Host | None = None) -> Host:
        if wanted == "busiest":
            return max(self._site.nodes, key=lambda node: len(balancer.connections(node, (MQTT_PORT,))))
        if wanted == "writer":
            writers = {row["host"] for row in self._status["members"] if row["layer"] == "exit_point"}
            return next(node for node in self._site.nodes if node.address in writers)
        hosts = [self._site.head, *self._site.nodes]
        if wanted == "node":  # one that has just come back has no clients
            hosts.sort(key=lambda host: -len(balancer.connections(host)))
        return next(host for host in hosts if host is not besides and wanted in (host.name, self._role_of(host)))

    def _role_of(self, host: Host) -> str:
        if host is self._site.head:
            return "head"
        return "coordinator" if self._status["coordinator"]["host"] == host.address else "node"

    def _inject(self, kind: faults.Kind, host: Host) -> dict[str, Any]:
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
        return _rounded(self._pauses(begin, repair))

    def _pauses(self, begin: float, repair: float) -> dict[str, float | None]:
        end, pause_s = time.monotonic(), self._ledger.pause_s
        return {"pause_s": pause_s(begin, repair), "return_s": pause_s(repair, end), "took_s": end - begin}

    def _inject_partial(self, kind: faults.Kind, host: Host) -> dict[str, Any]:
        """Inject a partial fault. If the service or the status does not recover, that is a result and no error."""
        options, alarms = self._options, self._clients.alarms
        self._waited(self._is_healthy, time.monotonic() + options.patience, 0.5)  # an earlier fault may still show
        peers = [self._host("node", besides=host)] if kind.has_peer else []
        if kind.follows_reload:
            self._add_idle_device(host)
            balancer.reload(self._site)
        observer = Observer(self._site, host, self._status)
        begin = time.monotonic()
        with observer.watching(), kind.inject(self._site, host, *peers):
            time.sleep(kind.unnoticed_s)
            injected = time.monotonic()
            time.sleep(0 if kind.is_short else options.hold)
            mark = self._ledger.mark()
            self._waited(
                lambda: self._ledger.has_passed(mark) and (observer.have_clients_left or not kind.follows_reload),
                injected + options.patience,
            )
            held = time.monotonic()
        repair = injected if kind.is_short else held
        is_healthy = self._waited(self._is_healthy, repair + options.timeout, 0.5)
        healthy_s = time.monotonic() - repair if is_healthy else None
        self._wait_for_service()
        due = self._clients.publish_once(device := next(self._dying_devices), options.timeout)
        self._wait_until_repaired()
        self._waited(lambda: alarms.arrival(device) is not None, due + options.timeout)
        self._wait_for_service()
        observer.statuses.append(self._status)
        times = {
            "served_s": self._ledger.served_s(begin, held),
            **self._pauses(begin, held),
            "healthy_s": healthy_s,
            "alarm_late_s": None if (arrival := alarms.arrival(device)) is None else arrival - due,
        }
        return {"peer": peers[0].name if peers else None} | _rounded(times) | observer.results()

    def _add_idle_device(self, node: Host) -> None:
        """Connect idle MQTT devices until HAProxy, which prefers the emptiest node, has given one to this node."""
        before = balancer.connections(node, (MQTT_PORT,))

        def has_arrived() -> bool:
            self._clients.add_idle_device(self._options.timeout)
            return bool(balancer.connections(node, (MQTT_PORT,)) - before)

        self._wait(f"{node.name} has an idle device", has_arrived, 0.1)

    def _is_healthy(self) -> bool:
        with contextlib.suppress(KittiwakeError):
            return not self._site.status()["health"]
        return False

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
        if not self._waited(condition, time.monotonic() + self._options.timeout, interval_s):
            raise TimeoutError(f"timed out waiting until {what}; the last status was {json.dumps(self._status)}")

    def _waited(self, condition: Callable[[], bool], deadline: float, interval_s: float = 0.1) -> bool:
        """Wait for a condition, and return whether it was met before the deadline."""
        while not condition():
            self._clients.check()
            if time.monotonic() > deadline:
                return False
            time.sleep(interval_s)
        return True


def _rounded(times: dict[str, float | None]) -> dict[str, Any]:
    return {key: None if value is None else round(value, 1) for key, value in times.items()}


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
        has_standby = not _kinds_in(options.plan or "").isdisjoint({"failover", *faults.PARTIAL})
        site = stack.enter_context(
            install(work.resolve(), has_standby=has_standby, has_redis=options.redis, boots=not options.upgrade)
        )
        if options.upgrade:
            results = run(upgrade.UpgradeTrial(site, clients, options).run()) | described
        else:
            results = Trial(site, clients, options).run() | described
    print(json.dumps(results, indent=None if options.json else 2))
    return int(has_failed(results))
