"""libmosquitto, Paho Java, pysparkplug and Home Assistant return by themselves, and none is declared dead."""

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections import defaultdict
from contextlib import ExitStack
from itertools import product
from pathlib import Path

import pytest

from actors.broker.edge.broker import single_process_broker
from cluster.config import config_from
from cluster.connection_point.login.login import Login
from cluster.connection_point.state.records import Refusal
from cluster.mqtt.packets import PublishPacket, TopicRequest, Will
from tests.live.support import Machine
from tests.support.brokers.listeners import free_ports
from tests.support.maven import jars
from tests.support.mqtt.device import Device
from tests.support.outside import needs_programs
from tests.support.processes import end
from tests.support.users.certificates import Authority
from tests.support.waiting import until, wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]

PROGRAMS = Path(__file__).with_name("libraries")
PAHO_JAVA = "org.eclipse.paho:org.eclipse.paho.mqttv5.client:1.2.5"
HOME_ASSISTANT = (
    *("homeassistant==2026.12.4", "paho-mqtt==2.1.0", "aiohasupervisor==0.11.0", "securetar==2026.10.0"),
    *("cronsim==2.8", "PyTurboJPEG==1.8.3", "ha-ffmpeg==3.2.2", "infrared-protocols==10.9.0"),
)
# There are three of each kind, because the kernel chooses their workers.
NAMES = {"-".join(parts) for parts in product(("libmosquitto", "paho", "sparkplug"), ("tcp", "tls"), "012")}
WILLS = "gone/#", "spBv1.0/+/NDEATH/+", "where/online == false/spBv1.0/STATE/+"


def environment(folder, python, *packages):
    """Install packages into a new virtual environment, and return its Python."""
    subprocess.run(["uv", "venv", "-q", "--no-project", "--python", python, folder], check=True)
    subprocess.run(["uv", "pip", "install", "-q", "--python", folder, *packages], cwd=folder, check=True)
    return folder / "bin/python"


@pytest.fixture(scope="module")
def commands(tmp_path_factory):
    needs_programs("mosquitto_sub", "javac", "uv")  # the first comes with libmosquitto
    sparkplug = environment(tmp_path_factory.mktemp("sparkplug"), sys.executable, "pysparkplug==0.6.1")
    classes, paho = tmp_path_factory.mktemp("classes"), os.pathsep.join(jars(PAHO_JAVA))
    subprocess.run(["javac", "--release", "25", "-cp", paho, "-d", classes, PROGRAMS / "PahoClient.java"], check=True)
    java = "java", "-XX:TieredStopAtLevel=1", "-Xmx64m", "-cp", f"{classes}{os.pathsep}{paho}", "PahoClient"
    return {
        "libmosquitto": [sys.executable, PROGRAMS / "libmosquitto_clients.py"],
        **{name: [*java, name] for name in NAMES if name.startswith("paho")},
        "sparkplug": [sparkplug, PROGRAMS / "sparkplug_clients.py"],
    }


@pytest.fixture
def home_assistant(tmp_path):
    needs_programs("micromamba", "uv")
    channel = "--override-channels", "--channel", "conda-forge"
    subprocess.run(["micromamba", "create", "-qy", "--prefix", tmp_path / "conda", *channel, "python=3.14"], check=True)
    (tmp_path / "house").mkdir()
    python = environment(tmp_path / "venv", tmp_path / "conda/bin/python", *HOME_ASSISTANT)
    return [python, PROGRAMS / "home_assistant.py", tmp_path / "house"]


class Clients(ExitStack):
    """The running programs, and the settings of a broker for them."""

    def __init__(self, folder):
        super().__init__()
        self._folder, self._authority, self._processes = folder, Authority(folder), {}
        self.port, self._tls_port = free_ports(2)
        tls = dict(zip(("certificate", "key"), map(str, self._authority.certificate("127.0.0.1")), strict=True))
        self.settings = {"data_directory": str(folder / "data"), "client_port": {"port": 0}}
        self.settings |= {"metrics": {"enabled": False}, "web": {"enabled": False}}
        self.settings |= {"mqtt": {"port": self.port, "listeners": [{"port": self._tls_port, "tls": tls}]}}
        self.numbers, self._sent = defaultdict(set), defaultdict(float)

    def start(self, name, command):
        output = self._folder / f"{name}.out"
        process = subprocess.Popen([*map(str, command)], stdout=self.enter_context(output.open("w")))
        self.callback(end, process)
        self._processes[name] = process, self.enter_context(output.open("rb"))

    def start_libraries(self, commands):
        for name, command in commands.items():
            self.start(name, [*command, self.port, self._tls_port, self._authority.file])

    def expect(self, what, names=NAMES):
        """Wait until each client has got back a message that it publishes from now on."""

        def missing():
            for program, (process, output) in self._processes.items():
                assert process.poll() is None, f"{program} has exited after {what}"
                while (line := output.readline()).endswith(b"\n"):
                    name, number, sent = line.decode().split()
                    self.numbers[name].add(int(number))
                    self._sent[name] = max(self._sent[name], float(sent))
                output.seek(-len(line), os.SEEK_CUR)
            return sorted(name for name in names if self._sent[name] < now)

        now = time.time()
        wait_for(lambda: not missing(), lambda: f"{missing()} are silent after {what}")
        print(f"all are back {time.time() - now:.0f} s after {what}")

    def lost(self):
        """Return the gaps in what the clients with persistent sessions have got back."""
        persistent = {name: got for name, got in self.numbers.items() if name.startswith(("libmosquitto", "paho"))}
        return {name: sorted(gaps) for name, got in persistent.items() if (gaps := set(range(max(got))) - got)}


class Cluster:
    def __init__(self, folder, settings):
        self.machine, self._process = Machine(folder, settings | {"timing": {"role_lost_ms": 30_000}}), None

    def restart(self):
        self.stop()
        self._process = self.machine.start("up")
        assert self._process.stdout.readline(), "the cluster has not started"

    def stop(self):
        if self._process is not None:
            self._process.terminate()
            print(*self._process.communicate())

    def workers(self):
        return [row.get("pid") for row in self.machine.status()["members"] if row["layer"] == "connection_point"]


async def watch_wills(port):
    await (await Device(4).connect(port, "watcher", clean_start=False)).subscribe(*(TopicRequest(t, 1) for t in WILLS))
    await Device.close_all()


async def wills_after_a_death(port, restart):
    """Let one device die during a restart, and return the topics of all wills until its own has been published."""
    await Device(4).connect(port, "", will=Will("gone/dead", b"gone", 1))
    await asyncio.to_thread(restart)
    watcher, topics = await Device(4).connect(port, "watcher", clean_start=False), []
    while (topic := (await watcher.message())[0]) != "gone/end":
        topics.append(topic)
        if topic == "gone/dead":
            watcher.send(PublishPacket("gone/end", b""))
    await Device.close_all()
    return topics


def test_they_return_after_a_crash_five_restarts_and_a_scale_in(commands, home_assistant, tmp_path):
    with Clients(tmp_path) as clients:
        cluster, everyone = Cluster(tmp_path / "machine", clients.settings), {*NAMES, "home-assistant"}
        clients.callback(cluster.stop)
        cluster.restart()
        cluster.machine.run("scale", "workers=2")
        clients.start("home-assistant", [*home_assistant, clients.port, *free_ports(1)])
        clients.expect("its start", ["home-assistant"])  # alone, because its first start compiles many modules
        clients.start_libraries(commands)
        clients.expect("the start", everyone)
        _, second = cluster.workers()
        os.kill(second, signal.SIGKILL)
        wait_for(lambda: len(set(cluster.workers()) - {second, None}) == 2, "the worker is not replaced")
        clients.expect("a crash", everyone)
        # A crash publishes the wills of persistent sessions before their return. Those of Sparkplug would come later.
        asyncio.run(watch_wills(clients.port))
        for number in range(4):
            cluster.restart()
            clients.expect(f"restart {number + 1}", everyone)
        cluster.machine.run("scale", "workers=1")
        clients.expect("a scale-in", everyone)
        assert asyncio.run(wills_after_a_death(clients.port, cluster.restart)) == ["gone/dead"]
        clients.expect("restart 5", everyone)
        assert clients.lost() == {}
        assert -1 not in clients.numbers["home-assistant"]


def test_they_return_to_an_edge_after_logins_that_are_closed_before_connack(commands, tmp_path, monkeypatch):
    """A departing connection point closes a TLS login in this way, but too briefly for a test to hit it."""

    def turn_away(_, __, hello):
        refused.add(hello.client_id)
        raise Refusal("shutdown", "this connection point is about to leave")

    async def run(clients):
        config = config_from(clients.settings)
        async with single_process_broker(config):
            clients.start_libraries(commands)
            await asyncio.to_thread(clients.expect, "the start")
        with monkeypatch.context() as patch:
            patch.setattr(Login, "enter", turn_away)
            async with single_process_broker(config):
                # Sparkplug's twelve clients have a new id at each attempt.
                await until(lambda: len(refused) >= 24 and len(refused & NAMES) == 12)
                patch.undo()
                await asyncio.to_thread(clients.expect, "closed logins")

    refused = set()
    with Clients(tmp_path) as clients:
        asyncio.run(run(clients))
        assert clients.lost() == {}
