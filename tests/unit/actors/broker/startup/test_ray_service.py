"""Where the head under systemd keeps its tables, and when it gives them up."""

import os
import socket
import subprocess
import sys
import threading
from types import SimpleNamespace

import pytest

from actors.broker.startup import ray_service
from bench.common.servers import unused_port


@pytest.fixture
def head(tmp_path, monkeypatch):
    """Return a function that runs the head once, with a stand-in for Ray's node whose control service exits with 0."""
    from ray._private import node
    from ray.scripts.scripts import start

    def create(this, ray_params):
        process = subprocess.Popen([sys.executable, "-c", ""])
        this._logs_dir, this.all_processes = str(tmp_path), {"gcs_server": [SimpleNamespace(process=process)]}

    def main(options, standalone_mode):
        given.append(options)
        if "--redis-username=refused" not in options:
            node.Node(SimpleNamespace(session_name=None))
        else:
            raise SystemExit(1)

    def run(*options, port=None):
        own = ["--head", f"--port={port or unused_port()}", "--node-ip-address=127.0.0.1", *options]
        earlier = set(threading.enumerate())
        ray_service.serve(tmp_path, own)
        for thread in set(threading.enumerate()) - earlier:  # the real process exits instead
            thread.join()
        return given[-1]

    given = []
    monkeypatch.setattr(node.Node, "__init__", create)
    monkeypatch.setattr(start, "main", main)
    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setattr(ray_service, "WorkerLogs", lambda *_: SimpleNamespace(start=lambda: None))
    monkeypatch.setattr(ray_service, "POLL_S", 0.01)
    (tmp_path / "tables").mkdir()
    (tmp_path / "tables/CURRENT").touch()
    return run


def test_the_tables_are_set_aside_after_three_failures(head, tmp_path, capsys):
    for _ in range(3):
        head()
        assert (tmp_path / "tables/CURRENT").exists()
    assert {("RAY_gcs_storage", "rocksdb"), ("RAY_gcs_storage_path", str(tmp_path / "tables"))} <= os.environ.items()
    head()
    assert (os.listdir(tmp_path / "tables"), os.listdir(tmp_path / "tables.damaged")) == ([], ["CURRENT"])
    assert f"are now in {tmp_path}/tables.damaged" in capsys.readouterr().err
    head()  # the count has started again
    assert os.listdir(tmp_path / "tables.damaged") == ["CURRENT"]


def test_failures_after_a_long_run_do_not_add_up(head, tmp_path, monkeypatch):
    monkeypatch.setattr(ray_service, "STABLE_S", 0)
    for _ in range(5):
        head()
    assert (tmp_path / "tables/CURRENT").exists()


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_failures_that_the_tables_cannot_cause_do_not_count(head, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as other:
        for _ in range(4):
            with pytest.raises(SystemExit, match="cannot listen on port"):
                head(port=other.getsockname()[1])
            head("--redis-username=refused")
    assert (tmp_path / "tables/CURRENT").exists()


def test_redis_replaces_the_embedded_store(head):
    os.environ |= {"RAY_REDIS_ADDRESS": "redis:6379", "RAY_REDIS_PASSWORD": "secret"}
    assert ("--redis-password=secret" in head(), "RAY_gcs_storage" in os.environ) == (True, False)


def test_an_older_ray_keeps_its_tables_in_memory(head, monkeypatch, capsys):
    monkeypatch.setattr("ray.__version__", "2.56.1")
    head()
    assert ("RAY_gcs_storage" in os.environ, "2.56.1 has no embedded" in capsys.readouterr().err) == (False, True)


def test_only_the_logs_of_the_previous_run_are_kept(head, tmp_path):
    for name in ("first", "second"):
        (tmp_path / "ray" / name).mkdir(parents=True)
        head()
    assert (os.listdir(tmp_path / "ray.previous"), (tmp_path / "ray").exists()) == (["second"], False)
