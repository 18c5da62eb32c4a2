"""Runs the broker without what macOS lacks, and `pub` and `sub` without what Windows lacks."""

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from actors.broker.process import process_table
from tests.support.conversation import conversation
from tests.support.manual import ROOT

LIKE_MACOS = """
import mmap, os, select, socket
os.process_cpu_count = os.cpu_count
del os.fdatasync, os.sched_getaffinity, select.epoll, socket.TCP_USER_TIMEOUT, mmap.MADV_NOHUGEPAGE
from actors.broker.process import process_table
process_table.HAS_PROC = False
"""
LIKE_WINDOWS = """
import asyncio, os, signal, sys
sys.modules.update(dict.fromkeys(["fcntl", "resource", "termios", "tty", "pwd", "grp", "uvloop", "psutil"]))
del signal.SIGHUP, signal.SIGKILL, signal.SIGWINCH, os.O_NOCTTY, os.O_DIRECTORY, os.geteuid, os.getuid
asyncio.SelectorEventLoop.add_signal_handler = asyncio.AbstractEventLoop.add_signal_handler
asyncio.SelectorEventLoop.remove_signal_handler = asyncio.AbstractEventLoop.remove_signal_handler
"""


async def kittiwake(platform, *arguments):
    program = f"{platform}\nfrom actors.cli import main\nmain()"
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    return await asyncio.create_subprocess_exec(sys.executable, "-c", program, *arguments, cwd=ROOT, **pipes)


@pytest.mark.slow
@conversation
async def test_a_reading_travels_from_windows_through_macos_to_windows(tmp_path):
    config = tmp_path / "edge.yaml"
    config.write_text("{data_directory: data, client_port: {port: 0}, mqtt: {port: 0}, metrics: {port: 0}}")
    started = [broker := await kittiwake(LIKE_MACOS, "edge", str(config))]
    try:
        url = (await broker.stdout.readline()).decode().strip()
        assert url, await broker.stderr.read()
        started.append(subscriber := await kittiwake(LIKE_WINDOWS, "sub", "--url", url, "n > 1"))
        assert await subscriber.stderr.readline() == b"subscribed\n"
        started.append(publisher := await kittiwake(LIKE_WINDOWS, "pub", "--url", url, '{"n": 1}', '{"n": 2}'))
        assert await publisher.wait() == 0, await publisher.stderr.read()
        assert await subscriber.stdout.readline() == b'{"n":2}\n'
        subscriber.send_signal(signal.SIGINT)
        assert await subscriber.wait() in (0, 130), await subscriber.stderr.read()
        started.append(stopper := await kittiwake(LIKE_MACOS, "stop", "--config", str(config)))
        assert await stopper.wait() == 0, await stopper.stderr.read()
        assert b"Traceback" not in await broker.stderr.read()
    finally:
        for process in started:
            if process.returncode is None:
                process.kill()
            await process.communicate()


def test_the_commands_of_a_client_load_on_windows():
    program = """
from actors.cli import main
from actors.broker.process.logs import account
for name in ("pub", "sub", "replay", "condition", "alarm", "top", "scale"):
    main([name, "--help"], standalone_mode=False)
print(account())
"""
    windows = os.environ | dict.fromkeys(["LOGNAME", "USER", "LNAME", "SUDO_USER"], "") | {"USERNAME": "operator"}
    printed = subprocess.check_output([sys.executable, "-c", LIKE_WINDOWS + program], cwd=ROOT, env=windows, text=True)
    assert printed.splitlines()[-1].startswith("operator@")


@pytest.mark.parametrize("has_proc", [True, False])
def test_processes_are_found_with_and_without_proc(monkeypatch, has_proc):
    monkeypatch.setattr(process_table, "HAS_PROC", has_proc)
    with subprocess.Popen(["cat", "-"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as child:
        child.stdin.write(b"x")
        child.stdout.read(1)
        assert child.pid in process_table.with_descendants([os.getpid()])
        assert process_table.command_of(child.pid) == "cat -"
        assert process_table.started_at(child.pid) >= process_table.started_at(os.getpid())
        child.kill()
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        assert process_table.started_at(child.pid) is None
    assert process_table.command_of(child.pid) == ""


def test_the_start_time_is_the_kernels_as_stored_in_run_files():
    assert process_table.started_at(os.getpid()) == int(
        Path("/proc/self/stat").read_text().rpartition(") ")[2].split()[19]
    )
