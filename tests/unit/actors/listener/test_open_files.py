"""A connection point raises its open-file limit and accepts only as many clients as that limit allows."""

from __future__ import annotations

import subprocess
import sys

PROGRAM = """
import resource
from actors.listener.open_files import fit_to_open_files
from cluster.config import ClientLimits, Config

resource.setrlimit(resource.RLIMIT_NOFILE, (256, 2000))
for connections in (500, 50_000, 10):
    fitting = fit_to_open_files(Config(client_limits=ClientLimits(connections=connections)))
    print(fitting.client_limits.connections, resource.getrlimit(resource.RLIMIT_NOFILE)[0])
"""


def test_the_limit_rises_as_far_as_needed_and_allowed():
    printed = subprocess.check_output([sys.executable, "-c", PROGRAM], text=True)
    assert printed.splitlines() == ["500 1524", "1500 2000", "10 2000"]
