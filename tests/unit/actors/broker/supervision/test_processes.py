"""Role processes run at normal priority, although Ray lowers the priority of its workers."""

import subprocess
import sys
from types import SimpleNamespace

import pytest
from ray.actor import ActorClass

from actors.broker.supervision.processes import without_former_nodes
from actors.coordinator_actor import CoordinatorActor, coordinator_arguments
from cluster.config import Config

STORY = """
import os, threading
began = os.nice(max(0, 5 - os.nice(0)))  # behind all others, at whatever the tests themselves run
woken = threading.Event()
threading.Thread(target=woken.wait, daemon=True).start()
if {forbidden}:
    def refuse(*_): raise PermissionError
    os.setpriority = refuse
from actors.broker.supervision.processes import prepare_process
prepare_process()
print(began, *sorted(os.getpriority(os.PRIO_PROCESS, int(one)) for one in os.listdir("/proc/self/task")))
"""


def told(forbidden: bool) -> tuple[str, set[str], str]:
    """Return a process's initial nice value (5 or more), its threads' final nice values, and its log."""
    done = subprocess.run(
        [sys.executable, "-c", STORY.format(forbidden=forbidden)], capture_output=True, text=True, check=True
    )
    began, *nice = done.stdout.split()
    return began, set(nice), done.stderr


@pytest.mark.full
def test_a_process_started_at_low_priority_regains_normal_priority_or_reports_why_not() -> None:
    _, nice, logged = told(forbidden=False)
    assert (nice == {"0"}) != ("RAY_worker_niceness=0" in logged), (nice, logged)


@pytest.mark.slow
def test_a_process_that_may_not_change_its_priority_reports_it() -> None:
    began, nice, logged = told(forbidden=True)
    assert nice == {began}
    assert "behind every other process" in logged
    assert "RAY_worker_niceness=0" in logged


def test_of_two_nodes_with_one_address_and_port_only_the_newer_counts():
    ports = {"new": 1, "old": 1, "other": 2}
    nodes = [{"NodeID": name, "NodeManagerAddress": "10.0.0.1", "NodeManagerPort": ports[name]} for name in ports]
    kept = without_former_nodes(nodes, lambda: {"old": 1, "new": 2, "other": 0})
    assert {node["NodeID"] for node in kept} == {"new", "other"}


def test_starting_processes_adds_no_actor_classes_to_ray(monkeypatch):
    monkeypatch.setattr(ActorClass, "_remote", lambda self, *_, **__: self)
    coordinator = SimpleNamespace(_settings=Config(), _arguments=(b"{}", None, None, True, None))
    for make, arguments in ((CoordinatorActor._make_process, ("",)), (CoordinatorActor._make_standby, ("", True))):
        assert make(coordinator, "first", *arguments) is make(coordinator, "second", *arguments)


def test_no_argument_of_a_coordinator_goes_to_the_object_store():
    config = bytes(range(256)) * 1000
    first, _, _, _, _, _, *rest = coordinator_arguments(config, b"secret", None, True, None)
    assert b"".join((first, *rest)) == config
    assert max(map(len, (first, *rest))) < 100 << 10
    assert len(coordinator_arguments(b"{}", b"secret", None, True, None)) == 6  # as other releases expect
