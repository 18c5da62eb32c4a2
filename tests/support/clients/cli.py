"""Fixtures that run the `kittiwake` command in the test's process."""

import os
import re
import signal

import pytest
from click.testing import CliRunner, Result

import cluster.client
from actors.cli import main
from tests.support.clients.fake_broker import FakeBroker


def kittiwake(*arguments: str, stdin: str | bytes | None = None) -> Result:
    result = CliRunner().invoke(main, arguments, input=stdin, catch_exceptions=False)
    assert "Traceback" not in result.output
    return result


def without_name(stderr: str) -> str:
    """Remove the first line of a command that changes a cluster, which names the cluster."""
    return re.sub(r"\Akittiwake: cluster '[a-z0-9-]+', data in .*\n", "", stderr)


@pytest.fixture
def broker(monkeypatch: pytest.MonkeyPatch) -> FakeBroker:
    fake = FakeBroker()
    monkeypatch.setattr(cluster.client, "connect", fake.connect)
    return fake


def interrupt() -> None:
    os.kill(os.getpid(), signal.SIGINT)


STATUS = {
    "name": "local",
    "state": "serving",
    "epoch": 1,
    "lost": 0,
    "sessions": 2,
    "members": [
        {"layer": "connection_point", "slot": 0, "state": "serving", "pid": 7, "client_address": "127.0.0.1:7400"},
        {"layer": "matcher", "slot": 0, "state": "serving", "pid": 8, "counters": {"matched": 1234, "zero": 0}},
    ],
}
LOST = STATUS | {"lost": 1, "members": [STATUS["members"][0], {"layer": "matcher", "slot": 0, "state": "lost"}]}  # type: ignore[index]

OPERATION = {
    "number": 3,
    "former": {"connection_point": [0], "matcher": [0, 1], "exit_point": [0]},
    "wanted": {"connection_point": [0], "matcher": [0, 2, 3], "exit_point": [0, 1]},
    "strategy": "waves",
    "groups_minimum": 2730,
    "started_ms": 5,
    "state": "done",
    "reason": None,
    "groups_moved": 2730,
    "entries": 12_345,
    "bytes": 1_234_567,
    "duration_ms": 4321,
    "steps": [
        {"epoch": 2, "groups": 1365, "phases_ms": {"prepare": 5, "copy": 7}, "outcome": "committed"},
        {"epoch": 3, "groups": 1365, "phases_ms": {"prepare": 6, "copy": 1, "switch": 2}, "outcome": "committed"},
    ],
}

RUNNING = OPERATION | {"state": "running", "groups_moved": 64}
ABORTED = OPERATION | {"state": "aborted", "reason": "matcher 2 lost"}
