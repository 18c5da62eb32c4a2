"""The commands and units of "Run on several machines" give a cluster that returns by itself, and loses nothing."""

import json
import os
import subprocess
import sys

import pytest

from tests.live.guide_hosts import BLOCKS, control_groups
from tests.support.manual import ROOT
from tests.support.outside import needs_programs


def test_the_guide_has_at_most_twelve_commands():
    commands = [line for block in BLOCKS for line in block]
    assert len(commands) <= 12
    assert not [line for line in commands if ";" in line.partition("#")[0] or "&&" in line]


@pytest.mark.slow
@pytest.mark.live
@pytest.mark.parametrize(
    ("options", "restarts"),
    [
        ([], {"reboot_head": False, "cold_start": True, "lost_node": False}),
        ([], {"new_head": True, "damaged_tables": True, "second_ray": True}),
        (["--redis"], {"emptied_redis": True, "reboot_head": False, "stop": True}),
    ],
    ids=["power", "tables", "redis"],
)
def test_the_cluster_of_the_guide_returns_by_itself(options, restarts, tmp_path):
    needs_programs("initdb", "redis-server", "weed", "ip", "systemctl")
    if os.geteuid() or control_groups() is None:
        pytest.skip("run the tests as root, which may create namespaces and control groups")
    command = [sys.executable, "-m", "tests.live.guide_hosts", tmp_path, *options, *restarts]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=1800)
    print(done.stdout, done.stderr)
    assert done.returncode == 0
    results = json.loads(done.stdout)
    assert "any one machine may be lost now" in results["status"]
    assert {row["fault"]: row["has_restarted"] for row in results["faults"]} == restarts
    assert results["acknowledged"] > 0
    assert (results["lost"], results["duplicated"], results["out_of_order"]) == (0, 0, 0)
    assert results["missing"] == {"offline_session": 0, "retained": 0}
