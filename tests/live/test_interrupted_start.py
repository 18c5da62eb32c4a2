"""A signal ends `kittiwake up` cleanly, also at the moments when Ray itself does not survive an exception."""

import signal
import sys

import pytest

from tests.support import processes
from tests.support.waiting import wait_for

PROGRAM = """
import signal
from actors.cli import main
from actors.launch import prepare_environment

prepare_environment()
from ray._private import state

create = state.GlobalStateAccessor
state.GlobalStateAccessor = lambda options: (create(options), signal.raise_signal({number}))[0]
main()
"""


@pytest.mark.live
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_just_before_ray_connects_to_its_control_service(tmp_path, monkeypatch, number):
    monkeypatch.setattr(processes, "COMMAND", [sys.executable, "-c", PROGRAM.format(number=number)])
    up = processes.Up(tmp_path, name="connecting", client_port={"port": 0})
    try:
        up.begin()
        wait_for(lambda: up.ended, lambda: f"it does not end: {up.stderr}")
        assert up.process.returncode == 0, up.stderr
        assert up.stderr.endswith("kittiwake: down\n")
    finally:
        up.kill_everything()
