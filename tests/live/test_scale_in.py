"""Removing workers loses nothing that was acknowledged, however far their subscribers are behind."""

import asyncio
import contextlib
import itertools
import json
import os
import signal
import ssl
import sys

import msgspec
import pytest

from actors.broker.clients.admin_client import open_admin
from actors.broker.listener.client_socket import LINGER_S
from bench.common.brokers import command_process
from bench.common.process import free_ports
from bench.fleet.ledger import FleetLedger
from cluster import connect
from cluster.config import load_config
from cluster.mqtt.packets import TopicRequest
from tests.live.ledger_clients import MqttClient, SdkClient, mqtt_port
from tests.live.support import pids
from tests.support.brokers.listeners import files_of
from tests.support.clients.blocked import blocked_device, blocked_sdk_subscriber
from tests.support.mqtt.device import Device
from tests.support.processes import eventually, lives
from tests.support.users.certificates import Authority
from tests.support.waiting import WAIT_LIMIT_S, deadline

pytestmark = [
    pytest.mark.live,
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux shares the ports"),
]

VICTIMS = [None, ("exit_point", 2), None, ("exit_point", 1), ("connection_point", 2)]
"""The slice that each round kills: an exit point as the scale-in begins, or a connection point while clients move."""
BATCH = 500
"""The publications by which a slow subscriber's backlog grows. Twice as many fit into any queue."""


@contextlib.asynccontextmanager
async def cluster(folder, autoscaler=None, **client_port):
    """Run `kittiwake up` with the shipped settings, except for the ports. Yield its admin client and its URL."""
    port = free_ports(6)
    ports = {"client_port": {"port": port, **client_port}, "mqtt": {"port": port + 3}, "web": {"port": 0}}
    async with command_process("up", str(folder), autoscaler=autoscaler, **ports) as (_, url):
        yield open_admin(load_config(folder / "config.yaml")), url


async def serving(admin, count, layer="connection_point"):
    """Wait until this many workers serve, and nothing else. Return their slices of one layer, by slot."""
    async with deadline():
        while True:
            status = await admin.status()
            members = status["members"]
            states = {status["state"], *(row["state"] for row in members)}
            if states == {"serving"} and len(members) == 4 * count == 4 * len(set(pids(status))):
                return {row["slot"]: row for row in members if row["layer"] == layer}
            await asyncio.sleep(0.05)


async def recovered(admin, pid):
    """Wait until the cluster serves without this process, in whatever layout an aborted operation has left."""
    async with deadline():
        while (status := await admin.status())["state"] != "serving" or pid in pids(status):
            await asyncio.sleep(0.05)


async def scale(admin, count):
    operation = await admin.scale(workers=count, timeout_s=WAIT_LIMIT_S)
    assert operation["state"] == "done", operation["reason"]
    return await serving(admin, count)


class Crowd:
    """The clients that begin at one worker: a subscriber of each kind and speed, and a publisher of each protocol."""

    def __init__(self, name, ledger):
        def subscribers(speed):
            return [
                SdkClient(f"{name}-{speed}-ordinary", ledger),
                SdkClient(f"{name}-{speed}-durable", ledger, persistent=True),
                MqttClient(f"{name}-{speed}-clean", ledger, version=4 + (speed == "slow")),
                MqttClient(f"{name}-{speed}-persistent", ledger, persistent=True, version=4),
            ]

        self.name, self.slow = name, subscribers("slow")
        self.subscribers = self.slow + subscribers("fast")
        self.sdk = SdkClient(f"{name}-sdk-publisher", ledger)
        self.mqtt = MqttClient(f"{name}-mqtt-publisher", ledger, persistent=True)
        self.clients = [*self.subscribers, self.sdk, self.mqtt]

    async def rows(self, admin):
        return {row["client_id"]: row for row in (await admin.clients(f"{self.name}-"))["clients"]}

    async def fall_behind(self, admin, publisher, padding):
        """Stall the slow subscribers, and publish until their windows are full and a batch waits behind each."""
        for one in self.slow:
            one.stall()
        filling = self.slow
        async with deadline():
            while filling:
                rows = await self.rows(admin)
                for one in filling:
                    await publisher.publish([one.name] * BATCH, padding if isinstance(one, SdkClient) else 500)
                filling = [one for one in filling if not rows[one.name]["behind"]]


class Rounds:
    """Scales out and in. The first worker keeps its crowd, and the other two get new ones in each round."""

    def __init__(self, admin, tasks):
        self.admin, self.tasks, self.ledger = admin, tasks, FleetLedger()
        self.crowds = {}  # by the slot at which they began
        self.crashed = set()  # the names of the clients whose connection point was killed

    async def add_crowd(self, name, slot, points):
        crowd = self.crowds[slot] = Crowd(name, self.ledger)
        await asyncio.gather(*(one.open(points[slot], points[0], self.tasks) for one in crowd.clients))

    @contextlib.asynccontextmanager
    async def traffic(self, killed_slot=None):
        """Let the publishers of every worker publish to all subscribers."""
        receivers = [one.name for crowd in self.crowds.values() for one in crowd.subscribers]
        publishers = [crowd.sdk for crowd in self.crowds.values()]
        # The ledger would excuse the duplicates of an MQTT publisher that retransmits.
        publishers += [crowd.mqtt for slot, crowd in self.crowds.items() if slot != killed_slot]
        is_over = False

        async def publish(publisher):
            while not is_over:
                await publisher.publish(receivers)
                await asyncio.sleep(0.1)
            await publisher.publish(receivers)

        publishing = [self.tasks.create_task(publish(one)) for one in publishers]
        yield
        is_over = True
        async with deadline():
            await asyncio.gather(*publishing)

    async def run(self, number, victim):
        async with self.traffic():
            points = await scale(self.admin, 3)
        for slot in (1, 2):
            await self.add_crowd(f"round{number}-worker{slot}", slot, points)
        async with self.traffic(victim and victim[1]):
            padding = 500 * (number % 3 > 0)  # an SDK client's window has a limit in messages and one in bytes
            for crowd in self.crowds.values():
                await crowd.fall_behind(self.admin, self.crowds[0].sdk, padding)
            await self.check_start()
            await (scale(self.admin, 1) if victim is None else self.scale_in_and_kill(*victim))
            for one in itertools.chain(*(crowd.slow for crowd in self.crowds.values())):
                one.read_on()
        verdict = await self.check_ledger()
        for slot in (1, 2):
            await asyncio.gather(*(one.close() for one in self.crowds.pop(slot).clients))
            await eventually(lambda pid=points[slot]["pid"]: not lives(pid))
        return verdict

    async def check_start(self):
        for slot, crowd in self.crowds.items():
            rows = await crowd.rows(self.admin)
            assert {rows[one.name]["connection_point"] for one in crowd.clients} == {slot}
            for row in (rows[one.name] for one in crowd.slow):
                assert row["behind"], row
                assert row["reads"], "the window is full, not the socket"
                assert not row["dropped"]

    async def scale_in_and_kill(self, layer, slot):
        """Kill a slice of a departing worker, and with it all others in that process."""
        pid, crowd = (await serving(self.admin, 3, layer))[slot]["pid"], self.crowds[slot]
        if layer == "exit_point":  # it would leave within milliseconds, before the clients move
            os.kill(pid, signal.SIGSTOP)
        try:
            operation = await self.admin.scale(workers=1, wait=False)
            async with deadline():
                while layer == "connection_point" and await self.clients_at(slot) == len(crowd.clients):
                    pass
        finally:
            os.kill(pid, signal.SIGKILL)
        self.crashed |= {one.name for one in crowd.clients}
        ordinary = [one for one in crowd.subscribers if isinstance(one, SdkClient) and not one.profile.persistent]
        for one in ordinary:
            one.lose_connection()
        await eventually(lambda: not lives(pid))
        async with deadline():
            await asyncio.gather(*(one.resubscribed() for one in ordinary))
            operation = await self.admin.wait(operation["number"])
        if operation["state"] == "done":
            await serving(self.admin, 1)
        else:  # the recovery has aborted it
            await recovered(self.admin, pid)
            await scale(self.admin, 1)

    async def clients_at(self, slot):
        rows = await self.crowds[slot].rows(self.admin)
        return sum(row["connection_point"] == slot for row in rows.values())

    async def check_ledger(self):
        clients = [one for crowd in self.crowds.values() for one in crowd.clients]
        await eventually(lambda: all(self.ledger.accounts[one.name].is_online for one in clients))
        with contextlib.suppress(TimeoutError):  # the verdict then names what is missing
            async with asyncio.timeout(WAIT_LIMIT_S):
                while any(row["waiting"] for row in (await self.admin.clients("round"))["clients"]):
                    await asyncio.sleep(0.1)
                while self.ledger.verdict().counts["lost"]:
                    await asyncio.sleep(0.5)
        verdict = self.ledger.verdict()
        assert not verdict.faults, str(verdict)
        # The ledger excuses a gap or a repetition at any new connection, so only the killed worker may cause one.
        assert {name for name, account in self.ledger.accounts.items() if account.connection > 1} <= self.crashed
        return verdict


def test_three_workers_become_one_five_times_while_subscribers_are_behind(tmp_path):
    async def scenario():
        async with cluster(tmp_path) as (admin, _), asyncio.TaskGroup() as tasks:
            rounds = Rounds(admin, tasks)
            await rounds.add_crowd("round0-worker0", 0, await serving(admin, 1))
            for number, victim in enumerate(VICTIMS):
                verdict = await rounds.run(number, victim)
            await asyncio.gather(*(one.close() for one in rounds.crowds[0].clients))
        return verdict

    print(asyncio.run(scenario()))


@pytest.mark.parametrize("scheme", ["kittiwake", "kittiwakes"])
def test_a_departed_process_ends_only_when_a_moved_sdk_client_has_read(scheme, tmp_path, monkeypatch):
    authority = Authority(tmp_path)
    files = msgspec.to_builtins(files_of(authority, "server"))
    port, tls = ({"tls": files}, {"ca": authority.file}) if scheme == "kittiwakes" else ({}, {})

    async def scenario():
        async with cluster(tmp_path, **port) as (admin, url), connect(url, **tls) as publisher:
            leaver = (await scale(admin, 2))[1]
            own_url = f"{scheme}://{leaver['client_address']}"
            async with blocked_sdk_subscriber(own_url, publisher, monkeypatch, **tls) as read_on:
                await scale(admin, 1)
                await asyncio.sleep(LINGER_S + 2)  # any other closed connection would be aborted by now
                await read_on()
                await eventually(lambda: not lives(leaver["pid"]))

    asyncio.run(scenario())


@pytest.mark.parametrize("persistent", [False, True], ids=["clean", "persistent"])
def test_an_mqtt_socket_leaves_a_departing_process_with_all_its_bytes(persistent, tmp_path):
    async def scenario():
        async with cluster(tmp_path) as (admin, url), connect(url) as publisher:
            leaver = (await scale(admin, 2))[1]
            async with blocked_device(mqtt_port(leaver), publisher, persistent=persistent) as read_on:
                scaling = asyncio.create_task(scale(admin, 1))
                await asyncio.wait([scaling], timeout=3)  # the socket's output should hold it up
                await read_on()
                await scaling

    asyncio.run(scenario())


def test_the_autoscaler_keeps_the_worker_of_a_clean_tls_subscriber(tmp_path):
    authority, path = Authority(tmp_path), tmp_path / "policy.yaml"
    worker = {"min_replicas": 1, "max_replicas": 1, "triggers": [{"type": "utilization", "target": 0.6}]}
    policy = {"apiVersion": "kittiwake/v1", "kind": "ScalingPolicy", "metadata": {"name": "one"}, "paused": True}
    policy |= {
        "evaluate_interval_s": 1,
        "look_back_period_s": 2,
        "guards": {"warmup_s": 1},
        "layers": {"worker": worker},
    }
    path.write_text(json.dumps(policy))

    async def scenario():
        tls = msgspec.to_builtins(files_of(authority, "server"))
        async with cluster(tmp_path, str(path), tls=tls) as (admin, url), connect(url, ca=authority.file) as publisher:
            port = mqtt_port((await scale(admin, 2))[1])
            screen = await Device().connect(port, tls=ssl.create_default_context(cafile=authority.file))
            await screen.subscribe(TopicRequest("air"))
            await admin.autoscaler("resume")
            shrinking = asyncio.create_task(serving(admin, 1))
            for n in itertools.count():
                await publisher.publish({"topic": "air", "n": n})
                assert json.loads((await screen.message())[1])["n"] == n
                if (await asyncio.wait([shrinking], timeout=0.05))[0]:
                    break
            assert list(await shrinking) == [1]
            print([(one["state"], one["reason"], one["cause"]) for one in await admin.transitions()])
            await Device().connect(port - 1, "next", ssl.create_default_context(cafile=authority.file))
            await Device.close_all()

    asyncio.run(scenario())
