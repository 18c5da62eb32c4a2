"""Signals to one process, to the process group or to all processes, and the message to the service manager."""

import json
import os
import signal
import socket

import pytest

from bench.common.process import free_ports
from tests.live.host_support import Broker, Server, settings_of
from tests.support.waiting import WAIT_LIMIT_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]

SEND = {
    "command": lambda server, number: server.process.send_signal(number),
    "group": lambda server, number: os.killpg(server.process.pid, number),
    "all": Server.signal_all,
}
SINKS = {"sinks": {"hook": {"filter": "never > 0", "webhook": {"url": "http://127.0.0.1:9/"}}}}


@pytest.mark.parametrize("to", SEND)
@pytest.mark.parametrize("command", ["up", "edge"])
def test_a_broker_reloads_on_sighup_and_stops_cleanly_on_sigterm(account, command, to):
    broker = Broker(account, command, SINKS)
    (sinks,) = broker.pids_of("actors.services.sinks")
    os.kill(sinks, signal.SIGTERM)  # unlike the first process, the next does not inherit an ignored SIGHUP
    broker.wait_for_line("the sink process has ended (exit code 0) and is started again")
    wait_for(
        lambda: any(handles(pid, signal.SIGTERM) for pid in broker.pids_of("actors.services.sinks")), lambda: broker.log
    )
    family = broker.family()
    SEND[to](broker, signal.SIGHUP)
    broker.wait_for_line("no changes")
    broker.publish()
    assert set(family) <= set(broker.family())
    before = broker.log
    SEND[to](broker, signal.SIGTERM)
    broker.assert_ended(0)
    assert "WARNING" not in broker.log.removeprefix(before)
    assert broker.log.endswith("kittiwake: down\n")


def test_a_broker_stops_when_its_terminal_closes(account):
    config = account.write("broker.yaml", json.dumps(settings_of(account, free_ports(1))))
    window, terminal = os.openpty()
    process = account.popen(["kittiwake", "edge", "--config", config], stdout=terminal, stderr=terminal)
    os.close(terminal)
    with open(window, "rb") as screen:
        assert any(b"Ctrl-C ends it" in line for line in screen)
    process.send_signal(signal.SIGHUP)
    assert process.wait(WAIT_LIMIT_S) == 0


def test_the_processes_of_ray_leave_the_signals_to_the_launcher(account):
    broker = Broker(account)
    family = broker.family()
    for pid in set(family[1:]) - set(broker.pids_of("actors.services.web")):
        for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT):
            os.kill(pid, number)
    broker.publish()
    assert (broker.status()["health"], broker.family()) == ([], family)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_the_other_servers_stop_cleanly(account, number):
    broker = Broker(account, "edge")
    config = ("--config", broker.config)
    link = ("link", "--from", broker.url, "--to", f"kittiwake://127.0.0.1:{free_ports(1)}")
    for words, ready in (
        (("web", "--port", "0", *config), "the console"),
        (("ngsi", "--port", "0", *config), "http://"),
        (link, "forwarding from"),
        (("sub", "true", "--url", broker.url), "subscribed"),
    ):
        server = Server(account, *words, ready=ready)
        wait_for(lambda pid=server.process.pid: handles(pid, number), lambda: "no handler")
        server.signal_all(number)
        assert server.exit_code() == 0, server.log


def handles(pid, number):
    with open(f"/proc/{pid}/status") as lines:
        caught = next(int(line.split()[1], 16) for line in lines if line.startswith("SigCgt"))
    return caught >> (number - 1) & 1


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_the_demo_stops_its_cluster_and_leaves_nothing(account, number):
    demo = Server(
        account,
        "demo",
        "--stay",
        "--limit",
        "1000",
    )
    demo.signal_all(number)
    assert demo.exit_code() in (0, 128 + number), demo.log
    wait_for(lambda: not account.pids(), account.pids)
    assert not list(account.temporary.iterdir())


@pytest.mark.parametrize("command", ["up", "edge"])
def test_the_service_manager_is_notified_once_clients_can_connect(account, command):
    path = account.home / "notify"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(path))
        manager.settimeout(WAIT_LIMIT_S)
        account.own(path)
        broker = Broker(account, command, ready="", environment={"NOTIFY_SOCKET": str(path)})
        assert manager.recv(100) == b"READY=1"
        socket.create_connection(("127.0.0.1", broker.port)).close()
        assert broker.status()["state"] == "serving"
