"""Usable cores and memory under control groups, from files laid out as Linux does."""

import os

import pytest

from actors.broker.runtime.node import busy_cores
from actors.tools.commands.config_warnings import _of_memory
from cluster.config import Config
from cluster.helpers import resources
from cluster.helpers.resources import usable_cores, usable_memory, whole_cores

V2 = {
    "self/cgroup": "0::/pod/app\n",
    "self/mountinfo": "1 0 0:1 / / rw - tmpfs  rw\n2 1 0:2 / @/g rw shared:9 - cgroup2 cgroup2 rw\n",
    "g/pod/cpu.max": "150000 100000\n",
    "g/pod/cpu.stat": "usage_usec 7\nuser_usec 5\n",
    "g/pod/memory.max": "1000\n",
    "g/pod/memory.stat": "anon 400\nsock 300\nshmem 150\nactive_file 60\ninactive_file 50\nslab_reclaimable 30\n",
    "g/pod/memory.current": "990\n",
    "g/pod/app/cpu.max": "max 100000\n",
    "g/pod/app/memory.max": "max\n",
}
V1_CONTAINER = {
    "self/cgroup": "3:cpuset:/\n2:cpu,cpuacct:/docker/a/app\n1:memory:/docker/a/app\n0::/\n",
    "self/mountinfo": "1 0 0:1 /docker/a @/c ro - cgroup cgroup rw,cpu,cpuacct\n"
    "2 0 0:2 /docker/a @/m ro - cgroup cgroup rw,memory\n3 0 0:3 / @/u rw - cgroup2 cgroup2 rw\n",
    "c/cpu.cfs_quota_us": "150000\n",
    "c/cpu.cfs_period_us": "100000\n",
    "c/cpuacct.usage": "7000\n",
    "c/app/cpu.cfs_quota_us": "-1\n",
    "c/app/cpu.cfs_period_us": "100000\n",
    "m/memory.limit_in_bytes": "9223372036854771712\n",
    "m/app/memory.limit_in_bytes": "1000\n",
    "m/app/memory.stat": "rss 1\ntotal_rss 400\ntotal_shmem 450\ntotal_active_file 90\ntotal_inactive_file 50\n",
    "m/app/memory.usage_in_bytes": "990\n",
}


@pytest.fixture(autouse=True)
def _system(files, tmp_path, monkeypatch):
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text.replace("@", str(tmp_path)))
    monkeypatch.setattr(resources, "PROC", tmp_path)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1, 2, 3}, raising=False)


@pytest.mark.parametrize("files", [V2, V2 | {"g/pod/app/cpu.max": "300000 100000"}, V1_CONTAINER])
def test_the_lowest_limit_applies(monkeypatch):
    assert (busy_cores(), whole_cores(), usable_memory()) == ((7, 1.5), 2, (1000, 0.85))
    assert "the budgets allow" in dict(_of_memory(Config()))["memory"]
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {3})
    assert usable_cores() == (1, None)


@pytest.mark.parametrize("files", [{}, V2 | {"self/cgroup": "?"}, V2 | {"g/pod/cpu.max": "", "g/pod/memory.max": ""}])
def test_unreadable_limits_leave_the_machine_s_resources():
    assert usable_cores() == (4, None)
    assert usable_memory() == (os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"), 0)
