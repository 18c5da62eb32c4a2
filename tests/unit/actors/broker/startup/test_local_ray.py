"""Starting a local Ray instance: its token, its environment, and cleanup after an interrupted start."""

import os
import signal
import socket
import subprocess
import sys
import tempfile
import types
from pathlib import Path

import pytest

from actors.broker.process.process_table import ListeningProcess, listeners
from actors.broker.startup import local_ray as module
from actors.broker.startup import ray_folder
from actors.broker.startup.interrupting import BrokenOff
from actors.broker.startup.local_ray import end_tree
from bench.common.process import started_at
from cluster.errors import KittiwakeError

PARENT = """
import subprocess, sys, time
child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"])
print(child.pid, flush=True)
time.sleep(600)
"""


def test_settings_hold_for_what_is_started_meanwhile_but_for_the_user_s(monkeypatch: pytest.MonkeyPatch) -> None:
    given, other = "RAY_memory_monitor_refresh_ms", "RAY_event_stats"
    monkeypatch.setenv(given, "250")
    monkeypatch.delenv(other, raising=False)
    before = dict(os.environ)
    with module._environment(module.SETTINGS):
        assert (os.environ[given], os.environ[other]) == ("250", "0")
    assert dict(os.environ) == before


@pytest.fixture
def fake_ray(monkeypatch, tmp_path):
    """A stand-in for Ray. Its `init` creates a node, which calls `while_starting`, then calls `while_connecting`."""

    class Node:
        def __init__(self, ray_params):
            self.all_processes = {}
            self.start_api_server()
            self.start_monitor()
            private.services.start_ray_process(["raylet", "--dashboard_agent_command=python agent.py"], "raylet")
            ray.while_starting(self)
            private.services.get_node(ray.address)

        def start_api_server(self):
            ray.events.append("dashboard")

        def start_monitor(self):
            ray.events.append("monitor")

    class JobConfig:
        def __init__(self):
            self._py_driver_sys_path = [os.getcwd()]

        def _serialize(self):
            return self._py_driver_sys_path

    def start_process(command, _):
        ray.events += ["agent" for word in command if "agent.py" in word]

    def init(**options):
        private.utils.set_sigterm_handler(lambda number, frame: sys.exit(number))
        private.node.Node(ray_params=space())
        ray.paths = JobConfig()._serialize()
        ray.token = os.environ["RAY_AUTH_TOKEN"]
        ray.while_connecting()
        ray.events.append("connected")

    space = types.SimpleNamespace
    private = space(
        node=space(Node=Node),
        ray_constants=space(ENABLE_RAY_CLUSTER=True),
        services=space(get_node=lambda _: None, start_ray_process=start_process, ConsolePopen=None),
        utils=space(set_sigterm_handler=lambda handler: signal.signal(signal.SIGTERM, handler)),
    )
    ray = space(__version__="9.9", init=init, events=[], private=private, address="127.0.0.1")
    ray.job_config = space(JobConfig=JobConfig)
    ray.nodes = lambda: [{"NodeManagerAddress": ray.address}]
    ray.shutdown = lambda: ray.events.append("shutdown")
    ray.while_starting = ray.while_connecting = lambda *_: None
    monkeypatch.setitem(sys.modules, "ray", ray)
    monkeypatch.setitem(sys.modules, "ray._private", private)
    monkeypatch.setattr(module, "_wait_for_node", lambda *_: None)
    monkeypatch.setattr(module, "_discard_cached_token", lambda: None)
    monkeypatch.setattr(ray_folder, "_create", lambda: Path(tempfile.mkdtemp(dir=tmp_path)))
    for name in ("RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN_PATH"):
        monkeypatch.delenv(name, raising=False)
    return ray


def test_each_instance_has_its_own_token_unless_one_is_given(fake_ray, monkeypatch, tmp_path):
    def token():
        module.LocalRay(fake_ray, 20).start()
        return fake_ray.token

    assert len({token(), token()}) == 2
    assert len(bytes.fromhex(token())) == 32
    assert "RAY_AUTH_TOKEN" not in os.environ
    (tmp_path / "token").write_text("in a file\n")
    monkeypatch.setenv("RAY_AUTH_TOKEN_PATH", str(tmp_path / "token"))
    assert token() == "in a file"
    monkeypatch.setenv("RAY_AUTH_TOKEN", "given")
    assert token() == "given"


def test_the_workers_get_no_folder_to_import_from(fake_ray):
    module.LocalRay(fake_ray, 20).start()
    assert fake_ray.paths == []


def test_ray_starts_without_its_dashboard_or_not_at_all(fake_ray):
    module.LocalRay(fake_ray, 20).start()
    assert fake_ray.events == ["connected"]
    del fake_ray.private.node.Node.start_api_server
    with pytest.raises(KittiwakeError, match="this version of Ray has no start_api_server"):
        module.LocalRay(fake_ray, 20).start()
    assert fake_ray.events == ["connected", "shutdown"]


def test_a_node_with_another_address_than_loopback_is_stopped(fake_ray):
    fake_ray.address = "192.0.2.1"
    with pytest.raises(KittiwakeError, match=r"Ray 9.9 listens beyond loopback \(192.0.2.1\)"):
        module.LocalRay(fake_ray, 20).start()
    assert fake_ray.events[-1] == "shutdown"


def test_a_process_of_ray_that_listens_beyond_loopback_is_stopped(fake_ray, monkeypatch):
    """The portal's socket, which this process opened earlier, does not trigger the check."""
    sockets = [ListeningProcess(os.getpid(), "0.0.0.0", 7380)]
    monkeypatch.setattr(module, "listeners", lambda pids: [one for one in sockets if one.pid in pids])
    module.LocalRay(fake_ray, 20).start()
    with subprocess.Popen([sys.executable, "-c", PARENT], stdout=subprocess.PIPE, text=True) as raylet:
        agent = int(raylet.stdout.readline())
        sockets += [
            ListeningProcess(agent, "::", 52365),
            ListeningProcess(agent, "::1", 1),
            ListeningProcess(agent, "0.0.0.0", 7380),
        ]
        fake_ray.while_starting = lambda node: node.all_processes.update(raylet=[types.SimpleNamespace(process=raylet)])
        try:
            with pytest.raises(KittiwakeError, match=r"beyond loopback \(:: port 52365\)"):
                module.LocalRay(fake_ray, 20).start()
            assert raylet.wait(60) == -signal.SIGKILL
        finally:
            if raylet.returncode is None:
                end_tree(raylet.pid)


def test_listening_sockets_are_found_with_their_addresses():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()):
        found = [one for one in listeners([os.getpid()]) if one.port == server.getsockname()[1]]
        assert found == [ListeningProcess(os.getpid(), *server.getsockname())]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize(("moment", "events"), [("while_starting", []), ("while_connecting", ["connected"])])
def test_a_signal_ends_the_start_but_never_half_connected(fake_ray, number, moment, events):
    setattr(fake_ray, moment, lambda *_: signal.raise_signal(number))
    with pytest.raises(BrokenOff, match=number.name):
        module.LocalRay(fake_ray, 20).start()
    assert fake_ray.events == [*events, "shutdown"]


def test_a_node_that_has_ended_is_reported_at_once(monkeypatch, request):
    """Ray alone would wait a minute for the dead node."""

    class Client:
        def __init__(self, address: str) -> None:
            self.looks = 0

        def get_all_node_info(self, timeout: float) -> bool:
            self.looks += 1
            return self.looks > 3

    monkeypatch.setitem(sys.modules, "ray._raylet", types.SimpleNamespace(GcsClient=Client))
    module._wait_for_node("", lambda: None)
    with subprocess.Popen([sys.executable, "-c", "raise SystemExit(3)"]) as process:
        process.wait()
    raylet = types.SimpleNamespace(process=process)
    ray = module.LocalRay(None, 20)
    request.addfinalizer(lambda: ray.folder.close(keep=False))
    assert ray.ended() == ""
    ray._nodes.append(types.SimpleNamespace(all_processes={"raylet": [raylet]}))
    with pytest.raises(KittiwakeError, match=r"raylet has ended \(exit code 3\); its log is in /.*/ray/session/logs"):
        module._wait_for_node("", ray.ended)
    monkeypatch.setitem(sys.modules, "ray._raylet", None)
    module._wait_for_node("", ray.ended)  # another version: it looks by itself


def test_a_process_is_ended_with_all_that_it_has_started() -> None:
    process = subprocess.Popen([sys.executable, "-c", PARENT], stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    with process.stdout:
        child = int(process.stdout.readline())
        assert started_at(child) is not None
        end_tree(process.pid)
        process.wait(60)
        assert process.stdout.read() == "", "the child had the other end, and is gone as well"
    end_tree(process.pid)  # ending a dead process is harmless
