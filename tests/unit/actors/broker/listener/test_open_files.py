"""A connection point raises its open-file limit and accepts only as many clients as that limit allows."""

import resource
import subprocess
import sys

import pytest

from actors.broker.edge.settings import EdgeSettings
from actors.broker.edge.site import LocalUplink
from actors.broker.listener.open_files import allow_open_files
from actors.tools.commands.config_warnings import config_warnings
from cluster.config import ClientLimits, Config

PROGRAM = """
import resource
from actors.broker.listener.open_files import fit_to_open_files
from cluster.config import ClientLimits, Config

resource.setrlimit(resource.RLIMIT_NOFILE, (256, 2000))
for connections in (500, 50_000, 10):
    fitting = fit_to_open_files(Config(client_limits=ClientLimits(connections=connections)))
    print(fitting.client_limits.connections, resource.getrlimit(resource.RLIMIT_NOFILE)[0])
"""


def test_the_limit_rises_as_far_as_allowed():
    printed = subprocess.check_output([sys.executable, "-c", PROGRAM], text=True)
    assert printed.splitlines() == ["500 2000", "1500 2000", "10 2000"]


def test_a_limit_below_the_hard_one_is_found(monkeypatch):
    accepted = []

    def setrlimit(_, limits):
        if limits[0] > 24_576:
            raise ValueError("current limit exceeds maximum limit")
        accepted.append(limits[0])

    monkeypatch.setattr(resource, "getrlimit", lambda _: (256, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", setrlimit)
    assert allow_open_files() == accepted[-1] == 24_576


@pytest.mark.parametrize(
    ("files", "limits", "allowed"),
    [(4096, {}, "3,072"), (4096, {"connections": 100}, None), (20_000, {"connections": 30_000}, "18,976")],
)
def test_a_limit_that_is_too_low_is_reported_at_the_start(monkeypatch, files, limits, allowed):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (files, files))
    found = config_warnings(LocalUplink(Config(client_limits=ClientLimits(**limits)), EdgeSettings(), None))
    expected = [f"client_limits.connections: the open-file limit allows only {allowed}"] if allowed else []
    assert [one.partition(";")[0] for one in found] == expected
