"""Test runs and benchmarks wait for each other, but never for their own parent or for a leftover child."""

import contextlib
import os
import subprocess
import sys

import pytest

from bench.__main__ import ROOT, index
from bench.common.machine_lock import SKIP

LOCKING = """
import os, pathlib, subprocess, sys
from bench.common import machine_lock
machine_lock.PATH = pathlib.Path(sys.argv[1])
machine_lock.lock_machine(shared=sys.argv[2] == "shared")
{then}
print("running", flush=True)
sys.stdin.read()
"""


@pytest.fixture
def start(tmp_path):
    """Start a process that takes a lock in `tmp_path`, and holds it until its input is closed."""
    environment = {name: value for name, value in os.environ.items() if name != SKIP}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with contextlib.ExitStack() as stack:

        def start(mode, then=""):
            command = [sys.executable, "-c", LOCKING.format(then=then), tmp_path / "lock", mode]
            process = stack.enter_context(subprocess.Popen(command, env=environment, **pipes))
            stack.callback(process.kill)
            return process

        yield start


@pytest.mark.parametrize(("held", "wanted"), [("alone", "alone"), ("alone", "shared"), ("shared", "alone")])
def test_a_second_run_names_the_first_and_waits_for_it(start, held, wanted):
    first = start(held)
    assert first.stdout.readline() == "running\n"
    second = start(wanted)
    assert f"last taken by process {first.pid} " in second.stdout.readline()
    first.kill()
    assert "running\n" in second.stdout


def test_light_runs_share_the_lock(start):
    assert [start("shared").stdout.readline() for _ in range(2)] == 2 * ["running\n"]


def test_a_subprocess_does_not_wait_for_its_parent(start):
    child = "subprocess.run([*sys.orig_argv, 'child']) if len(sys.argv) == 3 else None"
    assert start("alone", then=child).stdout.readline() == "running\n"


def test_the_lock_survives_exec(start):
    first = start("alone", then="os.execlp('sh', 'sh', '-c', 'echo running; read line')")
    assert first.stdout.readline() == "running\n"
    assert start("alone").stdout.readline().startswith("Waiting")


def test_a_leftover_child_does_not_keep_the_lock(start):
    first = start("alone", then="os.fork() and os._exit(0)")
    assert (first.stdout.readline(), first.wait()) == ("running\n", 0)
    assert start("alone").stdout.readline() == "running\n"


def test_every_benchmark_takes_the_lock():
    paths = {name: ROOT / name.replace(".", "/") for name in index()}
    sources = {name: path / "__main__.py" if path.is_dir() else path.with_suffix(".py") for name, path in paths.items()}
    unlocked = [name for name, path in sources.items() if "run_alone(" not in path.read_text("utf-8")]
    assert unlocked == ["autoscale.plot", "fleet.mixed"]  # one only draws, and one loads a broker that is running
