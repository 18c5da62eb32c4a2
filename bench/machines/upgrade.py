"""With --upgrade, measure how long clients wait, and what they lose, when the cluster moves to a new Ray cluster.

    sudo .venv/bin/python -m bench.machines --upgrade --json
    sudo .venv/bin/python -m bench.machines --upgrade --sessions 200 --devices 84 --plan kills

The mixed fleet runs beside the other clients. The steps of --plan are (default: replace,restart):

    replace       start a second Ray cluster, and run `kittiwake up --replace`
    restart       `kittiwake stop`, kill Ray, start Ray and `kittiwake up`, with no time for an installation
    VICTIM:STEP   like `replace`, but kill the `command`, or all `old` or all `new` processes, while the switch is
                  `warming`, `requested`, `stopping` or `restoring`. A command that fails is run again.
    kills         each victim at each step

    gap_s         the longest gap between two MQTT clients that try to reconnect every 0.5 s
    pause_s       the same for all clients with numbered readings, which includes the SDK's backoff
    fleet_s       the longest period in which the fleet was not fully online, which includes backoff and rebalancing
    wills         the wills that the fleet's applications received

The exit status is 1 if anything was lost, duplicated or reordered, or if a plan without kills published a will.
"""

import argparse
import asyncio
import itertools
import ssl
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any

from actors.broker.startup.run_record import is_stop_requested, read_record
from actors.broker.storage.lease import read_lease
from actors.broker.storage.shared_store import open_store
from bench.common.brokers import THIS_CHECKOUT
from bench.fleet.client import MixedClient
from bench.fleet.ledger import FleetLedger
from bench.fleet.mixed import MixedFleet
from bench.fleet.traffic import Profile
from bench.machines.clients import MQTT_PORT, USER, Clients
from bench.machines.hosts import PUBLIC_ADDRESS, descendants, kill
from bench.machines.site import RayCluster, Site, missing_from_output, start_cluster, wait_for_ray
from cluster.config import Config, load_config

KILLS = [
    f"{victim}:{step}"
    for victim, step in itertools.product(("command", "old", "new"), ("warming", "requested", "stopping", "restoring"))
]
REPORT_S = 10.0
"""The interval between two reports of a device."""
BACKOFF_MAX_S = 4.0
LOGINS_AT_ONCE = 100


class UpgradeTrial:
    """Upgrades a running cluster once for each step of the plan. The site's hosts must not have booted yet."""

    def __init__(self, site: Site, clients: Clients, options: argparse.Namespace) -> None:
        self._site, self._clients, self._options = site, clients, options
        self._config = load_config(site.image / "machines.yaml")
        self._plan = (options.plan or "replace,restart").replace("kills", ",".join(KILLS)).split(",")
        if unknown := set(self._plan) - {"replace", "restart", *KILLS}:
            raise SystemExit(f"--plan has unknown steps: {', '.join(sorted(unknown))}")
        self._numbers = itertools.count(1)
        self._idle: RayCluster | None = None  # consecutive kills alternate between two Ray clusters, to save time

    async def run(self) -> dict[str, Any]:
        site, options, ledger = self._site, self._options, self._clients.ledger
        site.ray = RayCluster(checkout=options.previous or THIS_CHECKOUT)
        for host in (site.head, *site.nodes):
            site.boot(host)
        start_cluster(site)
        fleet = MixedFleet(
            MQTT_PORT,
            options.devices,
            rate=options.devices / REPORT_S,
            timeout_s=options.timeout,
            backoff_max_s=BACKOFF_MAX_S,
            credentials=(USER, site.password),
            host=PUBLIC_ADDRESS,
            tls=ssl.create_default_context(cafile=site.image / "ca.pem"),
        )
        connected = sum(one.profile.persistent for one in fleet.ledger.accounts.values())
        offline = FleetLedger()
        sleepers = [
            MixedClient(Profile(f"asleep-{n}", 4, True, 1, (f"asleep/{n}",)), offline, "", (USER, site.password))
            for n in range(options.sessions - connected)
        ]
        await self._wake(sleepers)
        self._clients.start(site.password, site.image / "ca.pem", options.timeout)
        async with fleet:
            await fleet.settle()
            rows = [await self._measure(step, fleet) for step in self._plan]
            missing = await asyncio.to_thread(self._clients.finish, options.timeout)
            # A will that the broker still holds would arrive in this time.
            await asyncio.gather(self._wake(sleepers), asyncio.sleep(self._config.mqtt.will_hold_s))
            verdict = await fleet.settle()
        print(verdict, file=sys.stderr)
        missing["output"] = missing_from_output(site, ledger)
        missing["sessions"] = offline.verdict().counts["lost_sessions"]
        counts = ledger.count(dict.fromkeys(ledger.sent, 0), ledger.mark())
        gaps = {row["step"]: row["gap_s"] for row in sorted(rows, key=lambda row: row["gap_s"])}
        return counts | {
            "upgrades": rows,
            "persistent_sessions": connected + len(sleepers),
            "connected_clients": len(fleet.ledger.accounts),
            "acknowledged": sum(ledger.mark().values()),
            "lost": counts["lost"] + verdict.counts["lost"],
            "wills": verdict.counts["wills"],
            "wills_excused": bool(set(self._plan) & set(KILLS)),  # a crash may publish wills
            "gap_s": gaps.get("replace"),
            "restart_gap_s": gaps.get("restart"),
            "missing": missing,
            "fleet": verdict.counts,
            "fleet_faults": verdict.faults,
        }

    async def _wake(self, sleepers: list[MixedClient]) -> None:
        """Let each client create or resume its persistent session, and disconnect."""
        turns = asyncio.Semaphore(LOGINS_AT_ONCE)
        tls = ssl.create_default_context(cafile=self._site.image / "ca.pem")
        tls.set_ecdh_curve("prime256v1")  # these logins are not measured, and would take minutes with a larger curve

        async def visit(client: MixedClient) -> None:
            async with turns:
                client.host, client.tls = PUBLIC_ADDRESS, tls
                client.start(MQTT_PORT)
                await self._wait(f"{client.name} has logged in", lambda: client.is_online)
                client.stop(is_cut=False)
                await client.wait_closed()

        await asyncio.gather(*map(visit, sleepers))

    async def _wait(self, what: str, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + self._options.timeout
        while not condition():
            self._clients.check()
            if time.monotonic() > deadline:
                raise TimeoutError(f"timed out waiting until {what}")
            await asyncio.sleep(0.05)

    async def _measure(self, step: str, fleet: MixedFleet) -> dict[str, Any]:
        ledger, before = self._clients.ledger, fleet.ledger.verdict().counts
        first = ledger.mark()
        traffic = asyncio.create_task(fleet.run())
        await asyncio.sleep(self._options.hold)
        begin = time.monotonic()
        online = [begin]
        upgrade = asyncio.create_task(asyncio.to_thread(self._upgrade, step))

        def is_back() -> bool:
            if is_online := all(one.is_online for one in fleet.ledger.accounts.values()):
                online.append(time.monotonic())
            return upgrade.done() and bool(is_online or upgrade.exception())

        try:
            await self._wait(f"the fleet is back after {step}", is_back)
        except TimeoutError as error:
            away = [(one.name, one.attempts, one.last_error) for one in fleet.clients if not one.is_online]
            error.add_note(f"{len(away)} devices are offline, such as (name, attempts, last error) {away[:10]}")
            raise
        commands, mark = upgrade.result(), ledger.mark()
        await self._wait("every subscriber receives from every publisher", lambda: ledger.has_passed(mark))
        end = time.monotonic()
        traffic.cancel()
        after = (await fleet.settle()).counts
        row = {
            "step": step,
            "commands": commands,
            "gap_s": round(ledger.pause_s(begin, end, [("persistent", "qos-1")]), 1),
            "pause_s": round(ledger.pause_s(begin, end), 1),
            "fleet_s": round(max(later - earlier for earlier, later in itertools.pairwise(online)), 1),
            "lost": ledger.count(first, mark)["lost"] + after["lost"] - before["lost"],
            "wills": after["wills"] - before["wills"],
            "took_s": round(end - begin, 1),
        }
        print(row, file=sys.stderr)
        return row

    def _upgrade(self, step: str) -> int:
        """Move the cluster to a new Ray cluster, and return how many `kittiwake up` commands that took."""
        site, old, first = self._site, self._site.ray, self._site.nodes[0]
        if step not in KILLS and self._idle is not None:
            kill(descendants(self._idle.processes))
            self._idle = None
        if step == "restart":
            site.kittiwake(first, "stop")
            kill(descendants(old.processes))
        site.use_ray(self._idle or RayCluster(next(self._numbers)))
        wait_for_ray(site.nodes, site.ray_address, self._options.timeout)
        words = ["up", "--detach"] + ["--replace"] * (step != "restart")
        command = first.start(*site.command(*words))
        if step in KILLS:
            kill_during_switch(step, self._config, command, old, site.ray)
        if has_failed := bool(command.wait()):
            if step not in KILLS:
                raise RuntimeError(f"`kittiwake up` failed; see {first.name}.log in the folder of --logs")
            site.kittiwake(first, *words)
        self._idle = old if step in KILLS and old.checkout == THIS_CHECKOUT else None
        if self._idle is None:
            kill(descendants(old.processes))
        return 1 + has_failed


def kill_during_switch(
    step: str, config: Config, command: subprocess.Popen[Any], old: RayCluster, new: RayCluster
) -> None:
    """Carry out one of KILLS. `command` is a `kittiwake up --replace` that has just been started."""
    victim, moment = step.split(":")
    earlier = set(new.actors())
    with open_store(config) as store:
        record, run = read_record(store), read_lease(store.postgres).run
        assert record is not None, "the old cluster is running"
        conditions: dict[str, Callable[[], bool]] = {
            "warming": lambda: len(set(new.actors()) - earlier) > 1,
            "requested": lambda: is_stop_requested(store, record),
            "stopping": lambda: read_lease(store.postgres).run != run,
            "restoring": lambda: (lease := read_lease(store.postgres)).run not in (run, "") and lease.port > 0,
        }
        while not conditions[moment]():
            if command.poll() is not None and not conditions[moment]():
                raise RuntimeError(f"`kittiwake up --replace` ended before the step {moment!r}")
            time.sleep(0.2 if moment == "warming" else 0.02)
    kill(descendants([command]) if victim == "command" else (old if victim == "old" else new).actors())
