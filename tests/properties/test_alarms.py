"""After random edits, restarts, wills, mutes and login changes, the active alarms are those of a plain model.

The mixed fleet reports to `kittiwake up`. The model is compared with the broker, the console and a webhook's receiver.
"""

import argparse
import asyncio
import contextlib
import json
import os
import random
import signal
import tempfile
import time
from pathlib import Path

import aiohttp
import pytest

from actors.broker.clients.admin_client import open_admin
from actors.broker.clients.service_login import local_client
from actors.broker.storage.users_file import write_users
from actors.services.web.console.key import read_key
from bench.common.brokers import command_process
from bench.common.servers import unused_port
from bench.fleet.mixed import MixedFleet
from cluster.config import load_config
from cluster.users.secrets import stored_secret
from tests.support.sinks import Receiver
from tests.support.waiting import WAIT_LIMIT_S

pytestmark = pytest.mark.live

ROLES = {"operator": {"publish": "all", "receive": "all", "define": "all"}}
PRESETS = [{"preset": name} for name in ("zigbee2mqtt", "tasmota", "shelly", "owntracks")]
HIGH = "level is number then when level > {} per station"
QUIET = "exists station then silent {}s per station"


def active(results):
    latest = {(one["condition"], one.get("key")): one["what"] for one in results}
    return {alarm for alarm, what in latest.items() if what in ("entered", "silent")}


class Scenario:
    """Each action changes both the cluster and the model."""

    def __init__(self, folder, seed, hook, cluster):
        self.folder, self.random, self.hook, self.cluster = folder, random.Random(seed), hook, cluster
        self.port, self.web_port = unused_port(), unused_port()
        self.fleet = MixedFleet(self.port, 18, seed, rate=36, backoff_max_s=1, credentials=("boss", "boss"))
        self.threshold, self.high, self.dead, self.editor = 5, {}, set(), "editor"

    def client(self, user="boss"):
        return local_client(self.config, user=user, password=user)

    def write_users(self):
        users = {one: {"role": "operator", "secrets": [str(stored_secret(one))]} for one in ("boss", self.editor)}
        write_users(self.folder / "users.yaml", json.dumps({"roles": ROLES, "users": users}))

    async def restart(self):
        await self.cluster.aclose()
        sections = {
            "mqtt": {"port": self.port, "payloads": PRESETS},
            "web": {"port": self.web_port},
            "sinks": {"chat": {"filter": "exists condition", "webhook": {"url": self.hook.url}}},
        }
        await self.cluster.enter_async_context(command_process("up", str(self.folder), **sections))
        self.config = load_config(self.folder / "config.yaml")
        self.admin = open_admin(self.config)

    async def crash(self):
        before = await self.admin.status()
        os.kill(next(one["pid"] for one in before["members"] if one["layer"] == "connection_point"), signal.SIGKILL)
        async with asyncio.timeout(WAIT_LIMIT_S):
            while len((await self.admin.status())["recoveries"]) == len(before["recoveries"]):
                await asyncio.sleep(0.1)

    async def replace_login(self):
        self.editor += "x"
        version = (await self.admin.users())["version"]
        self.write_users()
        async with asyncio.timeout(WAIT_LIMIT_S):
            while (users := await self.admin.users())["version"] == version or users["waiting"]:
                await asyncio.sleep(0.1)

    async def edit(self):
        async with self.client(self.editor) as client:
            if self.random.random() < 0.5:
                await client.define("quiet", QUIET.format(self.random.randint(3, 6)), replace=True)
            else:
                self.threshold = self.random.randint(2, 7)
                await client.define("high", HIGH.format(self.threshold), replace=True)

    async def measure(self):
        levels = {name: self.random.randrange(10) for name in self.fleet.names if name not in self.dead}
        async with self.client() as client:
            await client.publish_many([{"station": name, "level": level} for name, level in levels.items()])
        self.high |= {name: level if level > self.threshold else 0 for name, level in levels.items()}

    async def switch_power(self):
        for name in self.random.sample(self.fleet.names, 3):
            (self.fleet.power_on if name in self.dead else self.fleet.power_off)(name)
            self.dead ^= {name}

    async def mute(self):
        device = {"station": self.random.choice(self.fleet.names)}
        target = self.random.choice([("high", None), ("quiet", None), ("", device)])
        if self.random.random() < 0.5:
            await self.admin.mute(*target, until_s=time.time() + 4)
        else:
            await self.admin.mute(*target, until_s=time.time() + 3600, note="long")

    async def in_broker(self):
        async with self.client() as client:
            retained = await (await client.subscribe("exists condition", initial="valid")).caught_up()
        return active(one.attributes for one in retained)

    async def in_console(self):
        headers = {"Authorization": f"Bearer {read_key(self.config)}"}
        url = f"http://127.0.0.1:{self.web_port}/cluster/alarms"
        async with aiohttp.request("POST", url, json={}, headers=headers) as answer:
            return {(one["condition"], one["key"]) for one in (await answer.json()).get("alarms", ())}

    async def in_receiver(self):
        return active(one.attributes for one in self.hook.accepted)

    async def check(self, *views):
        """Wait until the views have agreed with the model for two seconds, while the fleet keeps sending."""
        expected = {("high", name) for name, level in self.high.items() if level > self.threshold}
        expected |= {("quiet", name) for name in self.dead}
        begun_s = differed_s = time.monotonic()
        while time.monotonic() - differed_s < 2:
            for view in views:
                if (found := await view()) != expected:
                    differed_s = time.monotonic()
                    assert differed_s - begun_s < WAIT_LIMIT_S, (view.__name__, found - expected, expected - found)
            await asyncio.sleep(0.3)

    async def run(self, rounds):
        self.write_users()
        await self.restart()
        await self.admin.define("high", HIGH.format(self.threshold))
        await self.admin.define("quiet", QUIET.format(3))
        await self.measure()
        async with self.fleet, asyncio.TaskGroup() as tasks:
            sending = tasks.create_task(self.fleet.run())
            for _ in range(rounds):
                actions = [self.edit, self.measure, self.switch_power, self.mute] * 3
                actions += [self.replace_login, self.random.choice([self.restart, self.crash])]
                for action in self.random.sample(actions, len(actions)):
                    print(action.__name__, end=" ")
                    await action()
                    await asyncio.sleep(self.random.choice([0, 0, 0.2, 2]))
                await self.check(self.in_broker, self.in_console)  # muted alarms stay visible
                for mute in await self.admin.mutes():
                    if mute.note:
                        await self.admin.unmute(mute.id)
                await self.check(self.in_broker, self.in_console, self.in_receiver)
            sending.cancel()


async def check_seed(folder, seed, rounds):
    async with Receiver() as hook, contextlib.AsyncExitStack() as cluster:
        await Scenario(folder, seed, hook, cluster).run(rounds)


@pytest.mark.slow
def test_the_active_alarms_are_those_of_the_model(tmp_path):
    asyncio.run(check_seed(tmp_path, 0, rounds=1))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Run random scenarios, and stop at the first that fails.")
    parser.add_argument("--seeds", type=int, default=5, help="how many")
    parser.add_argument("--first", type=int, default=1, help="the first one")
    arguments = parser.parse_args()
    for number in range(arguments.first, arguments.first + arguments.seeds):
        with tempfile.TemporaryDirectory() as directory:
            print(f"\nseed {number}:", end=" ", flush=True)
            asyncio.run(check_seed(Path(directory), number, rounds=3))
    print(f"\n0 of {arguments.seeds} seeds failed")
