"""Measuring a node's load from kernel statistics."""

import os
import sys
from pathlib import Path

import pytest

from actors.broker.runtime import node
from actors.broker.runtime.node import busy_cores, waited_for_core_ns
from cluster.helpers import resources
from tests.support.cluster.coordinator import Control, layers

TICK_US = 1_000_000 // os.sysconf("SC_CLK_TCK")

STAT = """cpu  100 10 50 900 30 1 2 3 0 0
cpu0 60 4 20 400 10 1 0 1 7 0
cpu1 40 6 30 500 20 0 2 2 0 0
cpu12 9 9 9 9 9 9 9 9 9 9
intr 1 2 3
ctxt 5
"""


@pytest.fixture(autouse=True)
def _no_control_groups(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resources, "PROC", tmp_path)


@pytest.fixture
def stat(tmp_path: Path) -> Path:
    path = tmp_path / "stat"
    path.write_text(STAT)
    return path


def runs_on(monkeypatch: pytest.MonkeyPatch, *cores: int) -> None:
    monkeypatch.setattr(node.os, "sched_getaffinity", lambda _: set(cores), raising=False)


def test_all_but_idle_and_waiting_for_a_disk_is_busy(stat: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    runs_on(monkeypatch, 0, 1)
    assert busy_cores(stat) == ((86 + 80) * TICK_US, 2)


def test_only_the_cores_that_one_may_run_on_count(stat: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    runs_on(monkeypatch, 1)
    assert busy_cores(stat) == (80 * TICK_US, 1)
    assert resources.usable_cores()[0] == 1


@pytest.mark.parametrize(
    "text",
    ["", "cpu0 1 2 3\n", "cpu0 one two\n", "cpu0 0 0 0 0 0 0 0 0\n", STAT.replace("cpu0", "cpu7"), "intr 5\n"],
)
def test_busy_cores_are_unknown_if_the_file_does_not_list_them(
    text: str, stat: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    runs_on(monkeypatch, 0)
    stat.write_text(text)
    assert busy_cores(stat) is None


def test_busy_cores_are_unknown_without_the_stat_file_or_the_affinity_call(
    tmp_path: Path, stat: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert busy_cores(tmp_path / "none") is None
    monkeypatch.delattr(node.os, "sched_getaffinity", raising=False)
    assert busy_cores(stat) is None
    assert resources.usable_cores()[0] == (os.cpu_count() or 1)


@pytest.mark.skipif(sys.platform != "linux", reason="of Linux")
def test_this_machine_reports_its_busy_cores() -> None:
    first = busy_cores()
    assert first is not None
    assert first[1] == resources.usable_cores()[0]
    sum(range(3_000_000))
    second = busy_cores()
    assert second is not None
    assert second[0] >= first[0] > 0


def test_the_coordinator_knows_the_host_of_each_slice() -> None:
    observed = Control(layers(2)).serve().machine.observed()
    assert len(observed.slices) == 5
    assert {one.host for one in observed.slices.values()} == {"host"}


def test_the_time_spent_waiting_for_a_core_is_read_or_zero(tmp_path):
    path = tmp_path / "schedstat"
    assert waited_for_core_ns(path) == 0
    path.write_text("5000 102672 3\n")
    assert waited_for_core_ns(path) == 102672


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_the_cpu_time_of_a_process_is_read_or_counts_as_zero() -> None:
    before_ms = 1000 * sum(os.times()[:2])
    assert before_ms - 1 <= node.process_cpu_ms(os.getpid()) <= 1000 * sum(os.times()[:2]) + 1
    assert node.process_cpu_ms(-1) == 0
