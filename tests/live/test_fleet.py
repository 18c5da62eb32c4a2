"""Runs the manual's fleet from an installed wheel: 40 trucks, two customers, a reload, a backup and its restore.

Loopback and free ports replace the manual's addresses. `FLEET_SCREENSHOTS` names a folder for pictures of the page.
"""

import asyncio
import contextlib
import csv
import itertools
import math
import os
import random
import re
import shutil
import ssl
import subprocess
import sys
from collections import defaultdict
from datetime import UTC, datetime

import aiomqtt
import msgspec
import pytest
from playwright.async_api import expect

from bench.common.process import free_ports
from cluster.client import connect
from tests.live.support import Terminal
from tests.support.manual import ROOT, blocks, marked, page
from tests.support.processes import PATIENT, end, eventually
from tests.support.waiting import WAIT_LIMIT_S, deadline
from tests.support.web.browser import CHROMIUM, chromium, opened

pytestmark = [
    pytest.mark.live,
    pytest.mark.slow,
    pytest.mark.skipif(not (CHROMIUM and shutil.which("uv")), reason="needs Chromium and uv"),
]

GUIDE = "how-to/set-up-a-fleet.md"
TRUCKS = [f"truck-{number}" for number in range(1, 41)]
OWN = {"ana": TRUCKS[0::2], "gus": TRUCKS[1::2]}
BY_SDK = TRUCKS[:10]
FREEZERS = TRUCKS[4::5]
TEMPERATURES = {"truck-1": 10.6, "truck-12": 9.4, "truck-13": 7.0, "truck-4": 7.0, "truck-5": -12.4}
WARM = {"ana": "truck-1", "gus": "truck-12"}
WARM_AFTER_RELOAD = {"ana": "truck-13", "gus": "truck-4"}
THAWED = {"ana": ["truck-5"], "gus": []}
SILENT = {"ana": "truck-39", "gus": "truck-40"}


class Fleet:
    """The broker's machine, with the wheel installed, and the trucks that report to it."""

    def __init__(self, home):
        self.home, self.folder, self.port = home, home / "fleet", free_ports(5)
        self.folder.mkdir()
        self.page_url = f"https://127.0.0.1:{self.port + 4}"
        self.acknowledged = dict.fromkeys(TRUCKS, 0)
        """The number of each truck's last acknowledged reading."""
        self.interval_s = 1.0
        self.secrets, self.terminals = {}, []

    def install(self):
        python = self.home / "venv/bin/python"
        subprocess.run(["uv", "build", "-q", "--wheel", "-o", self.home / "dist"], cwd=ROOT, check=True)
        subprocess.run(["uv", "venv", "-q", "--python", sys.executable, self.home / "venv"], check=True)
        (wheel,) = (self.home / "dist").glob("*.whl")
        subprocess.run(["uv", "pip", "install", "-q", "--python", python, f"{wheel}[broker]"], cwd=ROOT, check=True)

    def start(self, commands, folder=None):
        environment = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "KITTIW"))}
        environment["PATH"] = os.pathsep.join([str(self.home / "venv/bin"), os.defpath])
        self.terminals.append(Terminal(commands, folder or self.folder, environment, len(self.terminals)))
        return self.terminals[-1]

    async def run(self, commands, folder=None):
        return "\n".join(await asyncio.to_thread(self.start(commands, folder).output))

    def set_up(self):
        (steps,) = blocks(marked(GUIDE, "steps"), "sh")
        tls = "tls: {certificate: server.pem, key: server.key}"
        more = "metrics: {port: 0}\nlayers: {connection_points: 2, exit_points: 2}\n"
        rows = "".join(f"{name},truck,{'acme' if name in OWN['ana'] else 'globex'}\n" for name in TRUCKS)
        for old, new in {
            "192.0.2.7": "127.0.0.1",
            "client_port:\n": f"client_port:\n  port: {self.port}\n",
            "8883": str(self.port + 2),
            "web:\n": f"web:\n  port: {self.port + 4}\n  {tls}\n",  # TLS is the default only on other addresses
            "name: fleet\n": f"name: fleet\n{more}timing: {{role_lost_ms: {PATIENT.role_lost_ms}}}\n",
            "silent 5m": "silent 15s",
            "truck-1,truck,acme\ntruck-2,truck,globex\n": rows,
        }.items():
            assert old in steps
            steps = steps.replace(old, new)
        broker = self.start(steps)
        broker.wait_until_it_prints("Ctrl-C ends it")
        self.secrets = dict(csv.reader((self.folder / "secrets.csv").read_text().splitlines()))
        shutil.copy(self.folder / "ca.pem", self.home)
        return broker

    def connect(self, user, **options):
        url = f"kittiwakes://127.0.0.1:{self.port + TRUCKS.index(user) % 2 if user in TRUCKS else self.port}"
        return connect(url, user=user, password=self.secrets[user], ca=self.home / "ca.pem", **options)

    async def drive(self, name):
        """Publish a truck's readings. A lost connection fails the test."""
        async with contextlib.AsyncExitStack() as stack:
            if name in BY_SDK:
                client = await stack.enter_async_context(self.connect(name, reconnect=False))
            else:
                tls, port = (
                    ssl.create_default_context(cafile=self.home / "ca.pem"),
                    self.port + 2 + TRUCKS.index(name) % 2,
                )
                login = {"username": name, "password": self.secrets[name], "tls_context": tls, "timeout": WAIT_LIMIT_S}
                client = await stack.enter_async_context(aiomqtt.Client("127.0.0.1", port, **login))
            for number in range(1, 4) if name in SILENT.values() else itertools.count(1):
                if name in BY_SDK:
                    await client.publish(reading(name, number), ack="stored")
                else:
                    await client.publish(f"trucks/{name}", msgspec.json.encode(reading(name, number)), qos=1)
                self.acknowledged[name] = number
                await asyncio.sleep(self.interval_s)

    @contextlib.asynccontextmanager
    async def visit(self, browser, user):
        """Yield a customer's page. Fails at the end if the server has named another customer's truck to it."""
        received = []

        async def record(response):
            with contextlib.suppress(Exception):  # the page has closed or reloaded
                if response.request.resource_type == "fetch":
                    received.append(await response.text())

        async with opened(browser, self.page_url, 1360, 850, ignore_https_errors=True) as tab:
            tab.on("websocket", lambda socket: socket.on("framereceived", lambda frame: received.append(str(frame))))
            tab.on("response", record)
            await tab.get_by_label("User").fill(user)
            await tab.get_by_label("Password").fill(self.secrets[user])
            await tab.keyboard.press("Enter")
            await expect(tab.locator(".row bdi")).to_have_count(len(OWN[user]))
            assert sorted(await tab.locator(".row bdi").all_inner_texts()) == sorted(OWN[user])
            yield tab
        assert set(re.findall(r"truck-\d+", " ".join(received))) == set(OWN[user])


def reading(name, number):
    place, is_freezer = random.Random(name), name in FREEZERS
    index, heading = TRUCKS.index(name), place.uniform(0, math.tau)
    distance = 0.05 * math.sqrt(number / (number + 60))
    return {
        "number": number,
        "kind": "freezer" if is_freezer else "chiller",
        "temp": TEMPERATURES.get(name, round(place.uniform(-23, -19) if is_freezer else place.uniform(2.5, 5.5), 1)),
        "door": name in WARM.values(),
        "lat": 48 + index // 7 * 0.1 + distance * math.sin(heading),
        "lon": 11 + index % 7 * 0.14 + distance * math.cos(heading),
    }


def active(tab, condition):
    return tab.locator(".conditions.active li", has=tab.get_by_text(condition, exact=True)).locator("button")


async def expect_out_of_range(tab, *names):
    for name in names:
        await expect(active(tab, "out_of_range").get_by_text(name, exact=True)).to_be_visible()
    await expect(active(tab, "out_of_range")).to_have_count(len(names))


async def check_history(fleet, tab, user):
    """Check that the charts, downloads and tracks have a customer's own truck, and nothing of the other's."""

    async def get(path, name):
        quantity = "" if path == "track" else "&quantity=temp"
        return await tab.request.get(f"{fleet.page_url}/{path}?station={name}{quantity}")

    async with deadline():
        while not (await (await get("history", WARM[user])).json())["values"]:
            await asyncio.sleep(0.2)
    for name in WARM.values():
        is_own = name in OWN[user]
        assert bool((await (await get("history", name)).json())["values"]) == is_own
        assert (name in await (await get("history.csv", name)).text()) == is_own
        track = await (await get("track", name)).json()
        assert (bool(track["positions"]), any(changes for _, changes in track["states"])) == (is_own, is_own)


async def serve_and_back_up(fleet, browser, backup):
    """Run the fleet, and return the readings that were acknowledged before the backup began."""
    async with fleet.connect("ana", client_id="/archive", durable=True) as archive:
        await archive.subscribe("number is number")
    async with fleet.connect("boss") as boss:
        await boss.publish({"customer": "acme", "notice": "depot closed"}, valid_for=3600)
    async with asyncio.TaskGroup() as tasks:
        driving = [tasks.create_task(fleet.drive(name)) for name in TRUCKS]
        await eventually(lambda: all(fleet.acknowledged.values()))
        async with fleet.visit(browser, "ana") as ana, fleet.visit(browser, "gus") as gus:
            tabs = {"ana": ana, "gus": gus}
            for user, tab in tabs.items():
                await tab.get_by_role("button", name="Alarms", exact=True).click()
                await expect_out_of_range(tab, WARM[user], *THAWED[user])
                await expect(active(tab, "quiet")).to_have_text([SILENT[user]])
                await check_history(fleet, tab, user)
            if folder := os.environ.get("FLEET_SCREENSHOTS"):
                await ana.screenshot(path=f"{folder}/fleet-desktop.png")
                await ana.set_viewport_size({"width": 390, "height": 844})
                await ana.reload()
                await expect(active(ana, "out_of_range")).to_have_count(2)
                await ana.screenshot(path=f"{folder}/fleet-phone.png", full_page=True)
        assert "applied conditions.out_of_range" in await fleet.run(*blocks(marked(GUIDE, "reload"), "sh"))
        for user in OWN:  # new limits restart the web server, which ends the logins
            async with fleet.visit(browser, user) as tab:
                await tab.get_by_role("button", name="Alarms", exact=True).click()
                await expect_out_of_range(tab, WARM[user], WARM_AFTER_RELOAD[user], *THAWED[user])
        fleet.interval_s = 0.1
        before = dict(fleet.acknowledged)
        await fleet.run(f"export KITTIWAKE_CONFIG=broker.yaml\n{backup}")
        assert sum(fleet.acknowledged.values()) > sum(before.values())
        for task in driving:
            task.cancel()
    return before


async def numbers_by_truck(notifications, wanted):
    """Read until each truck's reading with the wanted number has arrived, and return the numbers in arrival order."""
    numbers = defaultdict(list)
    async with deadline():
        while any(number not in numbers[name] for name, number in wanted.items()):
            for one in await notifications.take():
                numbers[one.attributes["truck"]].append(one.attributes["number"])
    return numbers


async def check_restored(fleet, browser, before, since):
    async with fleet.connect("ana", client_id="/archive", durable=True) as archive, archive.notifications() as queue:
        queued = await numbers_by_truck(queue, {name: before[name] for name in OWN["ana"]})
        assert set(queued) == set(OWN["ana"])
        assert all(numbers == list(range(1, len(numbers) + 1)) for numbers in queued.values())
    for user, own in OWN.items():
        async with fleet.connect(user) as client:
            wanted = {name: before[name] for name in own if name in BY_SDK}
            stored = await numbers_by_truck(
                await client.subscribe("number is number", since=since, partial=True), wanted
            )
            assert set(stored) <= set(own)
            assert all(stored[name][:last] == list(range(1, last + 1)) for name, last in wanted.items())
            retained = await (await client.subscribe("exists notice", initial="valid")).caught_up()
            assert len(retained) == (user == "ana")
    async with fleet.connect("truck-3") as truck, fleet.visit(browser, "ana") as tab:
        await truck.publish(reading("truck-3", 0) | {"temp": 6.5})  # warm only by the reloaded condition
        await tab.get_by_role("button", name="Alarms", exact=True).click()
        await expect_out_of_range(tab, "truck-3", WARM["ana"], WARM_AFTER_RELOAD["ana"], *THAWED["ana"])
        await check_history(fleet, tab, "ana")


def test_two_customers_a_reload_and_a_restored_backup(tmp_path):
    fleet = Fleet(tmp_path)
    commands = blocks(page("how-to/back-up.md"), "sh")[0].replace("~", str(tmp_path))
    backup, restore, up = commands.replace("monday.zip", str(tmp_path / "monday.zip")).splitlines()

    async def story():
        broker = await asyncio.to_thread(fleet.set_up)
        since = datetime.now(UTC)
        async with chromium() as browser:
            before = await serve_and_back_up(fleet, browser, backup)
            await fleet.run("kittiwake stop --config broker.yaml")
            await asyncio.to_thread(broker.output)
            fleet.folder.rename(tmp_path / "lost")  # the restored cluster must need none of the original files
            await fleet.run(restore, tmp_path)
            await asyncio.to_thread(fleet.start(up, tmp_path).wait_until_it_prints, "Ctrl-C ends it")
            await check_restored(fleet, browser, before, since)
            await fleet.run("kittiwake stop --config restored/broker.yaml", tmp_path)

    fleet.install()
    try:
        asyncio.run(story())
    finally:
        for terminal in fleet.terminals:
            end(terminal.process)
        shutil.rmtree(tmp_path / "venv")
