"""A hung `kittiwake edge` exits, unless it waits for its disk or was only suspended."""

import contextlib
import json
import signal
import subprocess
import sys
import time

import pytest

from tests.support.waiting import WAIT_LIMIT_S

pytestmark = pytest.mark.slow

HUNG_S = 2
EDGE = f"""
import asyncio, os, re, sys, threading, time
from actors.broker.process import child_process
child_process.HUNG_S = {HUNG_S}
from actors.cli import main
from actors.tools.commands import edge

def deadlock():
    threading.Event().wait()

def computation():
    re.match("(a+)+b", "a" * 100)

def disk():
    responds_s = time.monotonic() + 2 * {HUNG_S}
    os.fsync = lambda _: time.sleep(max(responds_s - time.monotonic(), 0))
    os.fsync(0)

def nothing():
    pass

def hang(fault=globals()[sys.argv.pop()]):
    print("before", flush=True)
    fault()
    asyncio.get_running_loop().call_later({HUNG_S}, lambda: print("after", flush=True))

edge.notify_ready = lambda: asyncio.get_running_loop().call_later(0.5, hang)
main()
"""


@contextlib.contextmanager
def edge(folder, fault):
    ports = {section: {"port": 0} for section in ("client_port", "metrics", "mqtt")}
    (folder / "edge.yaml").write_text(json.dumps({"data_directory": "data", **ports}))
    command = [sys.executable, "-c", EDGE, "edge", folder / "edge.yaml", fault]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize("fault", ["deadlock", "computation"])
def test_a_hung_edge_exits_with_a_traceback(tmp_path, fault):
    with edge(tmp_path, fault) as process:
        assert f" in {fault}\n" in process.communicate(timeout=WAIT_LIMIT_S)[1]
        assert process.returncode in (1, -signal.SIGVTALRM)


def test_an_edge_waits_for_its_disk(tmp_path):
    with edge(tmp_path, "disk") as process:
        assert "after\n" in process.stdout


def test_a_suspended_edge_goes_on(tmp_path):
    with edge(tmp_path, "nothing") as process:
        assert "before\n" in process.stdout
        process.send_signal(signal.SIGSTOP)
        time.sleep(2 * HUNG_S)
        process.send_signal(signal.SIGCONT)
        assert "after\n" in process.stdout
        process.terminate()
        assert "hung" not in process.communicate(timeout=WAIT_LIMIT_S)[1]
