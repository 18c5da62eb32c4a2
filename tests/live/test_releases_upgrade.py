"""A running baseline on its own Python is upgraded by the manual and taken back, and its clients work throughout."""

import asyncio
import contextlib
import json
import os
import re
import secrets
import shlex
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from actors.broker.process.release import RELEASE
from bench.common.process import free_ports
from bench.common.servers import unused_port
from bench.fleet.mixed import MixedFleet
from cluster.client import connect
from cluster.errors import KittiwakeError
from tests.support import manual, processes
from tests.support.installed import public_folder
from tests.support.processes import PATIENT, Up, end, lives, printed
from tests.support.releases import BASELINE, BASELINE_VERSION, install_release
from tests.support.waiting import WAIT_LIMIT_S, deadline, wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]

NEW = Path(sys.prefix)
"""The virtual environment of this checkout. An earlier release is given as such a folder too."""
CLIENT = str(Path(__file__).with_name("release_client.py"))
KEPT = [
    {"retained": 0, "queue": [], "past": [1]},
    {"retained": 1, "queue": [1, 2], "past": [1, 2]},
    {"retained": 1, "queue": [1, 3], "past": [1, 2, 3]},
    {"retained": 3, "queue": [1, 3, 4], "past": [1, 2, 3, 4]},
]
"""What CLIENT finds in its four runs.

The rollback after the second run discards that run's reading, except from the stored past, and repeats what waited
before the upgrade.
"""
RAISES_FORMAT = "0.26 cannot open; it first keeps a copy"


@pytest.fixture(scope="module")
def baseline(tmp_path_factory):
    return install_release(BASELINE, tmp_path_factory.mktemp("baseline"), "broker", "postgres")


@pytest.fixture(scope="module")
def former_outbox(tmp_path_factory):
    """The newest recorded release whose outbox a start migrates, so that a gateway or link goes back by a rollback."""
    return install_release("ee18fc1b", tmp_path_factory.mktemp("outbox"), "edge")


@pytest.fixture
def stack(tmp_path, monkeypatch):
    """Ends what a test has started. The test runs outside the checkout, from which an earlier release would import."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTHONPATH", raising=False)
    with contextlib.ExitStack() as stack:
        yield stack


def command(release, *words):
    return [str(release / "bin/kittiwake"), *map(str, words)]


def follow(steps, old, new=NEW):
    """Run commands of the manual, and return all that they print."""
    return printed(["bash", "-ec", f"exec 2>&1\n{steps}"], environment=os.environ | {"OLD": old, "NEW": new})


def steps_of(section):
    (steps,) = manual.blocks(manual.marked("how-to/upgrade.md", section), "sh")
    return steps


def status_by(release):
    return json.loads(printed(command(release, "status", "--json", "--config", "broker.yaml")))


def refusal_of(*words):
    done = subprocess.run(command(NEW, *words, "--config", "broker.yaml"), capture_output=True, text=True)
    assert done.returncode == 1
    return done.stderr


class Readings:
    """Publishes one reading after each start, and collects what the broker has kept."""

    def __init__(self):
        self.found, self._number = [], -1

    def add(self, release, url):
        program = [str(release / "bin/python"), "-P", CLIENT, url, str(len(self.found) + 1)]
        self.found.append(json.loads(printed(program, timeout_s=WAIT_LIMIT_S)))
        former, self._number = self._number, self.found[-1].pop("number")
        assert self._number > former, "a condition's results are numbered in ascending order"


@contextlib.contextmanager
def running(words):
    with subprocess.Popen(words) as process:
        try:
            yield
        finally:
            process.terminate()


def edge(name, port):
    """Write the configuration of an edge, and return the arguments that start it."""
    Path(f"{name}.yaml").write_text(json.dumps({"name": name, "data_directory": name, "client_port": {"port": port}}))
    return "edge", f"{name}.yaml"


def url_of(port):
    return f"kittiwake://127.0.0.1:{port}"


async def connected(url):
    async with deadline():
        while True:
            with contextlib.suppress(KittiwakeError, OSError):
                return await connect(url)
            await asyncio.sleep(0.1)


def start_gateway(stack, release, upstream, port):
    """Start a gateway. Return a function that waits until it forwards a new reading."""
    stack.enter_context(running(command(release, *edge("site", port), "--upstream", upstream)))

    async def forward():
        name = f"x{secrets.token_hex(4)}"
        async with deadline(), connect(upstream) as city, await connected(url_of(port)) as station:
            arrived = asyncio.ensure_future(anext(await city.subscribe(f"exists {name}")))
            while not arrived.done():  # the gateway forwards only once it knows the subscription
                await station.publish({name: 1})
                await asyncio.wait([arrived], timeout=0.2)
            assert arrived.result().attributes[name] == 1

    return lambda: asyncio.run(forward())


class OneMachine:
    """A cluster with the configuration `broker.yaml`, which each release can start."""

    def __init__(self, folder, store_url, monkeypatch):
        self.port, self._monkeypatch = free_ports(2), monkeypatch
        self.url = url_of(self.port)
        self.up = Up(
            folder,
            store={"url": store_url} if store_url else {},
            output={"path": str(folder / "output"), "all": True},
            client_port={"port": self.port},
        )
        self.up.config_path = self.up.config_path.rename(folder / "broker.yaml")

    def start(self, release):
        self._monkeypatch.setattr(processes, "COMMAND", command(release))
        self.up.start()


@pytest.fixture(params=["directory", "postgres"])
def machine(request, tmp_path, stack, monkeypatch):
    one = OneMachine(tmp_path, request.param == "postgres" and request.getfixturevalue("store_url"), monkeypatch)
    stack.callback(one.up.kill_everything)
    return one


def test_one_machine_is_upgraded_and_taken_back(baseline, machine, stack):
    readings = Readings()
    machine.start(baseline)
    assert_forwarding = start_gateway(stack, baseline, machine.url, machine.port + 1)

    def assert_serving(release):
        readings.add(baseline, machine.url)
        assert_forwarding()
        for status in map(status_by, (baseline, NEW)):
            assert (status["coordinator"]["release"], status["health"]) == (release, [])

    assert_serving(BASELINE_VERSION)
    assert RAISES_FORMAT in follow(steps_of("prepare"), baseline)
    assert BASELINE_VERSION in printed(command(NEW, "status", "--config", "broker.yaml"))
    assert f"the cluster runs {BASELINE_VERSION}" in refusal_of("reload")
    for release, version in ((NEW, RELEASE), (baseline, BASELINE_VERSION), (NEW, RELEASE)):
        if release == baseline:
            assert "a cluster is running" in refusal_of("store", "rollback", "--yes")
        printed(command(NEW, "stop", "--config", "broker.yaml"))
        assert machine.up.process.wait(WAIT_LIMIT_S) == 0
        machine.up.assert_gone()
        if release == baseline:
            assert "start it with Kittiwake 0.26" in follow(steps_of("back"), baseline)
        machine.start(release)
        assert_serving(version)
    assert readings.found == KEPT


def start_unit(stack, release, role, state):
    """Do what systemd does with the unit that a release writes for Ray's head or a node, and wait until it is ready."""
    unit = printed(command(release, "config", "show", "service", "--role", role, "--config", "broker.yaml"))
    words = shlex.split(re.search(r"(?m)^ExecStart=(.*)", unit)[1].replace("%S", str(state)))
    (state / re.search(r"(?m)^StateDirectory=(.*)", unit)[1]).mkdir()
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(address := str(state / f"notify-{secrets.token_hex(4)}"))
        manager.settimeout(WAIT_LIMIT_S)
        environment = dict(re.findall(r"(?m)^Environment=(\w+)=(.*)", unit), NOTIFY_SOCKET=address)
        stack.callback(end, subprocess.Popen(words, env=os.environ | environment))
        assert b"READY=1" in manager.recv(1024)


def test_a_detached_cluster_is_replaced_and_taken_back(baseline, store_url, stack, monkeypatch):
    state = stack.enter_context(public_folder())
    monkeypatch.setenv("RAY_AUTH_TOKEN", secrets.token_hex(32))
    port = free_ports(3)
    settings = {
        "name": "city",
        "data_directory": "data",
        "store": {"url": store_url},
        "output": {"path": str(Path.cwd() / "output"), "all": True},
        "client_port": {"port": port},
        "mqtt": {"port": port + 1},
        "metrics": {"port": 0},
        "web": {"port": 0},
        "timing": {"role_lost_ms": PATIENT.role_lost_ms},
    }
    replace = re.search(r"`(\$NEW/bin/kittiwake up --replace.*?)`", manual.page("how-to/upgrade.md"))[1]
    rays, readings = [], Readings()

    def start_ray(release):
        ray = {"address": f"127.0.0.1:{unused_port()}", "lane_host": "127.0.0.1"}
        Path("broker.yaml").write_text(json.dumps(settings | {"ray": ray}))
        rays.append(stack.enter_context(contextlib.ExitStack()))
        for role in ("head", "node"):
            start_unit(rays[-1], release, role, state)

    def assert_ended(status):
        pids = [one["pid"] for one in (status["coordinator"], *status["members"])]
        wait_for(lambda: not any(map(lives, pids)), "processes were left behind")

    def upgrade():
        former = status_by(baseline)
        start_ray(NEW)
        assert "replaced the running cluster" in follow(replace.replace("machines.yaml", "broker.yaml"), baseline)
        assert_ended(former)
        rays[-2].close()
        assert status_by(NEW)["coordinator"]["release"] == RELEASE
        readings.add(baseline, url_of(port))
        assert_forwarding()

    async def upgrade_under_load():
        async with MixedFleet(port + 1, rate=20, timeout_s=WAIT_LIMIT_S, backoff_max_s=1) as fleet:
            traffic = asyncio.create_task(fleet.run())
            await asyncio.to_thread(upgrade)
            traffic.cancel()
            assert not (await fleet.settle()).faults

    def stop():
        last = status_by(NEW)
        printed(command(NEW, "stop", "--config", "broker.yaml"))
        assert_ended(last)

    start_ray(baseline)
    printed(command(baseline, "up", "--detach", "--config", "broker.yaml"))
    readings.add(baseline, url_of(port))
    assert_forwarding = start_gateway(stack, baseline, url_of(port), port + 2)
    assert_forwarding()
    assert RAISES_FORMAT in follow(steps_of("prepare"), baseline)
    asyncio.run(upgrade_under_load())

    stop()
    assert "start it with Kittiwake 0.26" in follow(steps_of("back"), baseline)
    rays[-1].close()
    start_ray(baseline)
    printed(command(baseline, "up", "--detach", "--config", "broker.yaml"))
    readings.add(baseline, url_of(port))
    assert_forwarding()
    readings.add(baseline, url_of(port))
    assert readings.found == KEPT
    assert status_by(NEW)["coordinator"]["release"] == BASELINE_VERSION
    stop()


@pytest.mark.parametrize("kind", ["gateway", "link"])
@pytest.mark.parametrize("release", ["baseline", "former_outbox"])
def test_a_gateway_or_link_forwards_after_its_upgrade_and_after_going_back(release, kind, baseline, stack, request):
    """A restored outbox is behind its destination, which must not take new readings for duplicates."""
    old, port = request.getfixturevalue(release), free_ports(2)
    city, site = url_of(port), url_of(port + 1)
    brokers = NEW if old == baseline else baseline  # they must support both of the forwarder's releases

    async def forward():
        stack.enter_context(running(command(brokers, *edge("city", port))))
        forwarder, data = [*edge("site", port + 1), "--upstream", city], "site"
        if kind == "link":
            stack.enter_context(running(command(brokers, *edge("site", port + 1))))
            await (await connected(site)).close()
            forwarder, data = ["link", "--from", site, "--to", city, "--directory", "link"], "link"
        async with deadline(2), await connected(city) as subscriber:
            readings = await subscriber.subscribe("exists n")
            first = asyncio.ensure_future(anext(readings))
            for n, release in enumerate((old, NEW, old, NEW)):
                if n == 2:
                    printed(command(NEW, "store", "rollback", "--directory", data, "--yes"))
                with running(command(release, *forwarder)):
                    async with await connected(site) as station:
                        while not first.done():  # the forwarder has no subscription before its first run
                            await station.publish({"n": -1})
                            await asyncio.wait([first], timeout=0.2)
                        await station.publish({"n": n})
                    while (await anext(readings)).attributes["n"] != n:
                        pass  # a rollback may repeat readings

    asyncio.run(forward())
