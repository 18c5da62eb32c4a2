"""On Ray's own autoscaler, rising load adds a node and falling load releases one, and no message is lost."""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.support.manual import ROOT
from tests.support.processes import TAIL

NAMESPACES = ["unshare", "--net", "--pid", "--fork", "--mount-proc", "--kill-child"]


@pytest.mark.slow
@pytest.mark.live
@pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="namespaces need root on Linux")
@pytest.mark.parametrize(("version", "state"), [("v1", "files"), ("v2", "store")])
def test_rising_load_adds_a_node_and_falling_load_releases_it(version, state):
    with tempfile.TemporaryDirectory() as folder:  # short enough for the paths of Ray's sockets
        program = [sys.executable, "-m", "tests.live.growing", folder, version, state]
        command = [*NAMESPACES, "sh", "-c", 'ip link set lo up && exec "$@"', "sh", *program]
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        environment = os.environ | {"RAY_TMPDIR": folder, "PATH": path}
        ended = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=700)
    print(ended.stderr[-4 * TAIL :], ended.stdout[-TAIL:])
    assert ended.returncode == 0
    result = json.loads(ended.stdout.splitlines()[-1])
    assert result["exact"]
    assert result["sent"] > 100
    assert len(set(result["coordinators"])) == (2 if state == "store" else 1), "a drain moves the coordinator"
    assert all(result["slices"][0]), "every node had slices"
    assert [action for action in result["actions"] if action != "keep"][-3:] == ["request", "release", "releasing"]
