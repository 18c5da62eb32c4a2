"""No server depends on its stdout or stderr: it starts, serves and stops as usual, and counts the lost lines."""

import contextlib
import json
import os
import re
import socket
import urllib.request

import pytest

from bench.common.process import free_ports
from cluster.client import connect_sync
from tests.support.processes import full_pipe
from tests.support.waiting import WAIT_LIMIT_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]

CONNECT = b"\x10\x0d\x00\x04MQTT\x04\x02\x00\x3c\x00\x01d"
PUBLISH_TO_A_WILDCARD = b"\x30\x05\x00\x03a/#"


class Site:
    def __init__(self, account, name="site", **more):
        self.account = account
        ports = {"client_port": 0, "mqtt": 1, "web": 2, "ngsi": 3}
        first = free_ports(len(ports))
        self.ports = {key: first + number for key, number in ports.items()}
        self.url = f"kittiwake://127.0.0.1:{first}"
        settings = {key: {"port": port} for key, port in self.ports.items()}
        settings |= {"name": name, "metrics": {"port": 0}, "timing": {"role_lost_ms": 10_000}}
        self.config = account.write(f"{name}.yaml", json.dumps(settings | more))

    def start(self, *words, closes="", **streams):
        command = ["sh", "-c", f'exec "$@" {closes}', "sh", "kittiwake", *words]
        return self.account.popen(command, environment={"KITTIWAKE_CONFIG": str(self.config)}, **streams)

    def wait_until_it_listens(self, process, key="mqtt"):
        def listens():
            assert process.poll() is None
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", self.ports[key])) == 0

        wait_for(listens, lambda: f"{key} does not listen")

    def get(self, key, path):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://127.0.0.1:{self.ports[key]}{path}", timeout=WAIT_LIMIT_S) as response:
            return response.status

    def cause_a_log_entry(self):
        with socket.create_connection(("127.0.0.1", self.ports["mqtt"]), WAIT_LIMIT_S) as device:
            device.sendall(CONNECT + PUBLISH_TO_A_WILDCARD)
            while device.recv(100):
                pass

    def assert_delivers(self):
        with connect_sync(self.url) as sensor, connect_sync(self.url) as reader:
            readings = reader.subscribe("exists n")
            sensor.publish({"n": 1})
            assert readings.get(WAIT_LIMIT_S).attributes["n"] == 1


@contextlib.contextmanager
def faulty(fault):
    """Yield the arguments of `Site.start` that give both streams a fault."""
    if fault == "closed":
        yield {"closes": "<&- >&- 2>&-"}
    elif fault == "blocked":
        with full_pipe() as (_, out), full_pipe() as (_, err):
            yield {"stdout": out, "stderr": err}
    else:
        reading, writing = os.pipe()
        os.close(reading)
        with open(writing, "wb") as broken:
            yield {"stdout": broken, "stderr": broken}


def stopped(process):
    assert process.poll() is None
    process.terminate()
    return process.wait(WAIT_LIMIT_S)


FAULTS = pytest.mark.parametrize("fault", ["blocked", "broken", "closed"])


@FAULTS
@pytest.mark.parametrize("command", ["edge", "up"])
def test_a_broker_serves_and_stops(account, command, fault):
    site = Site(account)
    with faulty(fault) as streams:
        broker = site.start(command, **streams)
        site.wait_until_it_listens(broker)
        site.cause_a_log_entry()
        site.assert_delivers()
        if command == "up":
            site.wait_until_it_listens(broker, "web")
            assert site.get("web", "/") == 200
        originals = {f"pipe:[{os.fstat(one).st_ino}]" for one in streams.values() if isinstance(one, int)}
        for pid in account.pids():
            with contextlib.suppress(FileNotFoundError):
                assert originals.isdisjoint(os.readlink(f"/proc/{pid}/fd/{number}") for number in (1, 2))
        assert stopped(broker) == 0


@pytest.mark.parametrize("command", ["edge", "up"])
def test_a_broken_stdout_is_logged_and_the_broker_goes_on(account, command):
    site, log = Site(account, log={"format": "json"}), account.work / "log"
    with faulty("broken") as streams, log.open("w") as file:
        broker = site.start(command, **streams | {"stderr": file})
    wait_for(lambda: "lines lost" in log.read_text(), log.read_text)
    site.assert_delivers()
    assert stopped(broker) == 0
    assert '"message": "lines lost on stdout since the start: 1 (Broken pipe)"' in log.read_text()
    assert '"message": "down"' in log.read_text()


def test_a_log_that_is_read_again_has_the_lines_that_waited(account):
    site = Site(account)
    with full_pipe() as (reading, writing), open(reading, closefd=False) as log:
        broker = site.start("edge", stderr=writing)
        site.wait_until_it_listens(broker)
        site.cause_a_log_entry()
        site.assert_delivers()
        assert "WARNING" in next(line for line in log if re.search("a/#|wildcard", line))


@FAULTS
def test_the_other_servers_serve_and_stop(account, fault):
    site, city = Site(account), Site(account, "city", mqtt={"enabled": False})
    for one in (site, city):
        one.wait_until_it_listens(one.start("edge"), "client_port")
    with faulty(fault) as streams, connect_sync(site.url) as sensor, connect_sync(city.url) as reader:
        readings = reader.subscribe("exists n")
        sensor.publish({"n": 1}, valid_for=3600)
        web, ngsi = site.start("web", **streams), site.start("ngsi", **streams)
        link = site.start("link", "--from", site.url, "--to", city.url, **streams)
        for process, key, path in ((web, "web", "/"), (ngsi, "ngsi", "/version")):
            site.wait_until_it_listens(process, key)
            assert site.get(key, path) == 200
        assert readings.get(WAIT_LIMIT_S).attributes["n"] == 1
        assert [stopped(one) for one in (web, ngsi, link)] == [0, 0, 0]


@FAULTS
def test_a_replay_publishes_everything(account, fault):
    site, rows = Site(account), account.write("rows.csv", "n,t\n1,5\n2,6\n")
    site.wait_until_it_listens(site.start("edge"))
    with faulty(fault) as streams, connect_sync(site.url) as reader:
        readings = reader.subscribe("exists n")
        assert site.start("replay", rows, "--url", site.url, **streams).wait(WAIT_LIMIT_S) == 0
        assert [readings.get(WAIT_LIMIT_S).attributes["n"] for _ in range(2)] == [1, 2]


@pytest.mark.parametrize(
    "words",
    ["up", "edge", "web", "ngsi", "link", "pipeline run", "demo --config site.yaml", "analyse topk --follow --to o"],
)
def test_a_failed_start_exits_although_its_message_is_not_read(account, words):
    site = Site(account, no_such_setting=1)
    with faulty("blocked") as streams:
        assert site.start(*words.split(), **streams).wait(WAIT_LIMIT_S) in (1, 2)
