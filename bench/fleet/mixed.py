"""Run a seeded fleet of mixed devices against an MQTT broker on 127.0.0.1, and check every message.

    uv run python -m bench.fleet.mixed --port 1883 --devices 200 --seconds 10

The exit status is 1 if the ledger finds a fault. `traffic.py` describes the devices, and `ledger.py` the verdict.

In a test, enter `async with MixedFleet(port, devices=84, seed=1, rate=500) as fleet`, await `fleet.run(rounds=5)`, and
assert that the verdict of `fleet.settle()` has no `faults`. The `message` of each entry in `fleet.ledger.entries` has
the ground truth. Without a broker, `traffic.history` yields such messages in simulated time.

The fleet has no QoS 2, and does not check the retained messages that a new subscription receives. It runs in one
process, and keeps every message in memory. Fleets with different seeds can share a broker.
"""

import argparse
import asyncio
import contextlib
import json
import math
import random
import resource
import ssl
import sys
import time
from collections.abc import Callable
from dataclasses import replace

from bench.common.process import run
from bench.fleet.client import LOOPBACK, MixedClient
from bench.fleet.ledger import FleetLedger, Verdict
from bench.fleet.load import BACKOFF_MAX_S
from bench.fleet.traffic import COMMAND, Profile, profiles

CLIENTS_PER_APPLICATION = 25
BACKLOG = 100
"""A client with this many unacknowledged or unsent messages skips its reports and commands."""
BATCH, PAUSE_S, CLOSE_S = 200, 0.002, 10.0


class MixedFleet:
    """Devices, and applications that receive their messages and send them commands.

    `async with` connects all clients, and raises ConnectionError if that takes longer than `timeout_s`.

    Args:
        rate: Reports per second of the whole fleet, or `math.inf` to send as fast as the broker acknowledges. The
            attribute can be changed during a run.
        backoff_max_s: The longest wait between two attempts to connect.
        credentials: The user name and password of all clients.
        tls: The context for TLS, or None for plain TCP.
        login_gap_s: The time between the first logins of two clients.
        all_persistent: Whether every device has a persistent session and publishes with QoS 1.
    """

    def __init__(
        self,
        port: int,
        devices: int = 84,
        seed: int = 1,
        *,
        rate: float = 500.0,
        timeout_s: float = 60.0,
        backoff_max_s: float = BACKOFF_MAX_S,
        credentials: tuple[str, str] | None = None,
        host: str = LOOPBACK,
        tls: ssl.SSLContext | None = None,
        login_gap_s: float = 0.0,
        all_persistent: bool = False,
    ) -> None:
        self.rate, self.timeout_s, self.ledger = rate, timeout_s, FleetLedger()
        self.planned_reconnects = 0
        """How often a client was made to reconnect cleanly."""
        self.applications: dict[str, MixedClient] = {}
        self.clients: list[MixedClient] = []
        """The clients of the devices and bridges."""
        planned = [replace(one, persistent=True, qos=1) if all_persistent else one for one in profiles(devices, seed)]
        for number, begin in enumerate(range(0, len(planned), CLIENTS_PER_APPLICATION)):
            group, name = planned[begin : begin + CLIENTS_PER_APPLICATION], f"application-{seed}-{number}"
            filters = tuple(one for profile in group for one in profile.filters())
            application = Profile(name, version=5 - number % 2, persistent=True, qos=1, subscriptions=filters)
            self.applications[name] = MixedClient(application, self.ledger, credentials=credentials)
            self.clients += [MixedClient(profile, self.ledger, name, credentials) for profile in group]
        self._devices = {one.name: (client, one) for client in self.clients for one in client.profile.devices}
        self.names = list(self._devices)
        """The names of the devices, in the order in which they report."""
        self._all = [*self.applications.values(), *self.clients]
        for client in self._all:
            client.backoff_max_s, client.host, client.tls = backoff_max_s, host, tls
        self._port, self._random, self._login_gap_s = port, random.Random(seed), login_gap_s

    async def __aenter__(self) -> MixedFleet:
        deadline_s = time.monotonic() + self.timeout_s
        async with contextlib.AsyncExitStack() as on_failure:
            on_failure.push_async_callback(self.__aexit__)
            for group in (list(self.applications.values()), self.clients):
                for client in group:
                    client.start(self._port)
                    if self._login_gap_s:
                        await asyncio.sleep(self._login_gap_s)
                while late := next((one for one in group if not one.is_online), None):
                    if time.monotonic() > deadline_s:
                        raise ConnectionError(f"no login at {late.host}:{self._port}: {_describe(late)}")
                    await asyncio.sleep(0.01)
            on_failure.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        for client in self._all:
            client.stop(is_cut=False)
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_S):
                    await asyncio.gather(*(client.delete_session(self._port) for client in self._all))
        finally:
            for client in self._all:
                client.stop(is_cut=True)
            await asyncio.sleep(0)  # the transports close their sockets

    async def run(self, *, rounds: float = math.inf, seconds: float = math.inf) -> None:
        """Let the devices report in turn, until either limit is reached or the task is cancelled."""
        last_s = time.monotonic()
        end_s, turn, turns, due = last_s + seconds, 0, rounds * len(self.names), 0.0
        while turn < turns and (now_s := time.monotonic()) < end_s:
            due = BATCH if self.rate == math.inf else min(due + (now_s - last_s) * self.rate, 1 + self.rate)
            last_s = now_s
            while due >= 1 and turn < turns:
                client, device = self._devices[self.names[turn % len(self.names)]]
                if self.rate == math.inf and client.is_online and client.backlog:
                    break  # all wait, because the devices with QoS 0 have no flow control of their own
                due, turn = due - 1, turn + 1
                can_send = client.is_online or (client.profile.persistent and client.profile.qos)
                if can_send and device not in client.dead and client.backlog < BACKLOG:
                    client.send(device.report(time.time()))
                if self._random.random() < COMMAND and self.applications[client.application].backlog < BACKLOG:
                    self.command(device.name)
            await asyncio.sleep(PAUSE_S)

    def command(self, name: str) -> None:
        """Send a command to a device, whether or not it is connected."""
        client, device = self._devices[name]
        self.applications[client.application].send([device.command()], client.name)

    def power_off(self, name: str) -> None:
        """Cut a device's power. The broker publishes its will, or its bridge reports it as offline."""
        client, device = self._devices[name]
        client.dead.add(device)
        if client.profile.bridge:
            client.send([client.profile.death(device)])
        else:
            client.stop(is_cut=True)

    def power_on(self, name: str) -> None:
        """Start a dead device, with its counter at zero and its clock unset."""
        client, device = self._devices[name]
        client.dead.remove(device)
        device.reset()
        if client.profile.bridge:
            client.send(device.birth())
        client.start(self._port)

    def reconnect(self) -> None:
        """Cut the connections of all devices and bridges at once. They return with their backoff."""
        for client in self.clients:
            if client.task is not None:
                client.stop(is_cut=True)
                client.start(self._port)

    async def reconnect_cleanly(self, seconds: float) -> None:
        """Let each device and bridge with power send DISCONNECT and log in again, spread evenly over `seconds`.

        Raises TimeoutError if one has not disconnected `timeout_s` after its turn.
        """

        async def reconnect(number: int, client: MixedClient) -> None:
            await asyncio.sleep(seconds * number / len(self.clients))
            await self._reconnect_cleanly(client)

        await asyncio.gather(*(reconnect(number, one) for number, one in enumerate(self.clients) if one.task))

    async def keep_reconnecting(self, per_s: float, is_over: Callable[[], bool]) -> None:
        """Let random devices and bridges reconnect cleanly until `is_over`, and wait for the last to disconnect."""
        async with asyncio.TaskGroup() as returns:
            while not is_over():
                if online := [one for one in self.clients if one.is_online]:
                    returns.create_task(self._reconnect_cleanly(self._random.choice(online)))
                await asyncio.sleep(1 / per_s)

    async def _reconnect_cleanly(self, client: MixedClient) -> None:
        async with asyncio.timeout(self.timeout_s):
            while not client.is_online:
                await asyncio.sleep(0.01)
            client.stop(is_cut=False)
            await client.wait_closed()
        self.planned_reconnects += 1
        client.start(self._port)

    async def settle(self) -> Verdict:
        """Return the verdict once all clients with power are online and nothing is owed, or after `timeout_s`.

        Call it between runs, and inside the `async with` block.
        """
        deadline_s = time.monotonic() + self.timeout_s
        while True:
            now_s = time.monotonic()
            stalled = [one for one in self._all if one.task is not None and (one.backlog or not one.is_online)]
            if not stalled or now_s > deadline_s:
                verdict = self.ledger.verdict()
                for client in stalled:
                    verdict.add("stalled", "client", _describe(client))
                # Among equal messages, one that is still in flight can look like a wrong order.
                if now_s > deadline_s or not verdict.faults.keys() & {"lost", "reordered"}:
                    return verdict
            await asyncio.sleep(0.02 + time.monotonic() - now_s)  # a large ledger must not starve the clients


def _describe(client: MixedClient) -> str:
    state = "online" if client.is_online else "offline"
    return f"{client.name} is {state} with {client.backlog} messages pending; last MQTT error: {client.last_error}"


async def exercise(fleet: MixedFleet, seconds: float, outages: int) -> Verdict:
    """Run a fleet, of which `outages` devices have no power during the middle third of the time."""
    async with fleet:
        for switch in (fleet.power_off, fleet.power_on):
            await fleet.run(seconds=seconds / 3)
            for name in fleet.names[:outages]:
                switch(name)
        await fleet.run(seconds=seconds / 3)
        return await fleet.settle()


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="bench.fleet.mixed", description=__doc__.partition("\n")[0])
    parser.add_argument("--port", type=int, required=True, help="the broker's MQTT port on 127.0.0.1")
    parser.add_argument("--devices", type=int, default=200)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--seconds", type=float, default=10.0)
    parser.add_argument("--rate", type=float, default=500.0, help="reports per second in all; inf saturates the broker")
    parser.add_argument("--outages", type=int, default=10, help="devices that lose power and return")
    parser.add_argument("--timeout", type=float, default=60.0, help="seconds to connect, and again to settle")
    parser.add_argument("--json", action="store_true", help="one JSON object on stdout")
    options = parser.parse_args(arguments)
    if not all(0 < one < math.inf for one in (options.devices, options.seconds, options.timeout)):
        parser.error("--devices, --seconds and --timeout must be positive and finite")
    if not (options.rate > 0 and options.outages >= 0 and 0 < options.port < 65_536):
        parser.error("--rate must be positive, --outages at least 0, and --port from 1 to 65535")
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    fleet = MixedFleet(options.port, options.devices, options.seed, rate=options.rate, timeout_s=options.timeout)
    try:
        verdict = run(exercise(fleet, options.seconds, options.outages))
    except ConnectionError as error:
        raise SystemExit(f"bench.fleet.mixed: {error}") from None
    print(json.dumps(verdict.counts | {"examples": verdict.examples}) if options.json else verdict)
    return 1 if verdict.faults else 0


if __name__ == "__main__":
    sys.exit(main())
