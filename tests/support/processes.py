"""Starts, inspects and stops subprocesses for the live tests, mainly `kittiwake up`."""

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from actors.broker.process.process_table import listeners, with_descendants
from bench.common.process import started_at
from cluster.config import Timing
from tests.support.waiting import WAIT_LIMIT_S, deadline, wait_for

COMMAND = [str(Path(sys.executable).with_name("kittiwake"))]
BENCHMARK_S = 300.0
"""The timeout after which a benchmark's process tree is killed and the end of its output is shown."""
PATIENT = Timing(role_lost_ms=10_000)
"""A long failure timeout, since a busy host can stall processes. Crashes are still detected immediately."""
TAIL = 5000
"""How many trailing characters of each output stream a failure shows."""


async def eventually(condition: Callable[[], object]) -> None:
    """Poll asynchronously until the condition holds; fail after WAIT_LIMIT_S."""
    async with deadline():
        while not condition():
            await asyncio.sleep(0.02)


def lives(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    return started_at(pid) is not None


def parent(pid: int) -> int:
    """Return the parent's pid. For a Ray actor, the parent is its node's raylet."""
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


def tree(pid: int) -> dict[int, str]:
    """Return the start time of each descendant of a process, by pid."""
    return {child: start for child in with_descendants([pid])[1:] if (start := started_at(child)) is not None}


def listens_at(pids: Iterable[int]) -> set[str]:
    """Return the addresses at which these processes listen for TCP connections."""
    return {one.host for one in listeners(pids)}


def end(process: subprocess.Popen[Any]) -> None:
    """Kill a process of ours with all its descendants, if it still runs."""
    if process.poll() is None:
        family = tree(process.pid)
        process.kill()
        process.wait()
        _kill(family)


def _kill(family: Mapping[int, str]) -> None:
    for pid, start in family.items():
        if started_at(pid) == start:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


@contextlib.contextmanager
def full_pipe() -> Iterator[tuple[int, int]]:
    """Yield the reading and the writing end of a pipe that is full of empty lines, so that a write blocks."""
    reading, writing = os.pipe()
    try:
        os.set_blocking(writing, False)
        with contextlib.suppress(BlockingIOError):
            while True:
                os.write(writing, b"\n" * 4096)
        os.set_blocking(writing, True)
        yield reading, writing
    finally:
        os.close(reading)
        os.close(writing)


def printed(
    command: Sequence[str], *, environment: Mapping[str, str] | None = None, timeout_s: float = BENCHMARK_S
) -> str:
    """Run a command to completion and return its output.

    On a nonzero exit status or a timeout, fail the test with the end of the output. A timeout also kills the process
    tree.
    """
    with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as err:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=out, stderr=err, env=environment)
        try:
            ended = f"exit status {process.wait(timeout_s)}"
        except subprocess.TimeoutExpired:
            ended = f"not ended within {timeout_s:g} s"
        finally:
            end(process)
        for file in (out, err):
            file.seek(0)
        text = out.read()
        tails = f"stdout:\n{text[-TAIL:]}\nstderr:\n{err.read()[-TAIL:]}"
    if ended != "exit status 0":
        pytest.fail(f"{' '.join(command)}\n{ended}\n{tails}", pytrace=False)
    return text


class Up:
    """A cluster run by a `kittiwake up --config` subprocess, with the long failure timeout of PATIENT."""

    def __init__(self, directory: Path, **config: Any) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._directory = directory
        self.config_path = directory / "config.yaml"
        timing = {"role_lost_ms": PATIENT.role_lost_ms, **config.pop("timing", {})}
        # JSON is valid YAML.
        self.config_path.write_text(json.dumps({"data_directory": str(directory / "data"), "timing": timing, **config}))
        self.process: subprocess.Popen[bytes] | None = None
        self.family: dict[int, str] = {}

    @property
    def stdout(self) -> str:
        """The process's standard output so far."""
        return (self._directory / "out").read_text()

    @property
    def stderr(self) -> str:
        """The process's standard error so far."""
        return (self._directory / "err").read_text()

    @property
    def endpoints(self) -> list[str]:
        """The client URLs on stdout, without Ray's messages about killed processes."""
        return [line for line in self.stdout.splitlines() if line.startswith("kittiwake://")]

    def start(self) -> Up:
        """Start the cluster and wait until it is ready."""
        self.begin()
        wait_for(lambda: "Ctrl-C ends it" in self.stderr or self.ended, lambda: f"not up: {self.stderr[-TAIL:]}")
        assert not self.ended, f"it ended: {self.stderr}"
        assert self.process is not None
        self.family = tree(self.process.pid)
        return self

    def begin(self) -> None:
        """Start the process without waiting for the cluster to be ready."""
        with (self._directory / "out").open("wb") as out, (self._directory / "err").open("wb") as err:
            self.process = subprocess.Popen(
                [*COMMAND, "up", "--config", str(self.config_path)], stdout=out, stderr=err, stdin=subprocess.DEVNULL
            )

    @property
    def ended(self) -> bool:
        """Whether the process has exited or was never started."""
        return self.process is None or self.process.poll() is not None

    def stop(self, number: int) -> int:
        """Send the process a signal, wait for it to exit, and return its exit code."""
        assert self.process is not None
        self.family |= tree(self.process.pid)
        self.process.send_signal(number)
        wait_for(lambda: self.ended, lambda: f"it does not end: {self.stderr[-TAIL:]}")
        return int(self.process.returncode)

    def left_over(self) -> list[str]:
        """Return the command lines of the cluster's processes that are still running."""
        lines = []
        for pid, start in self.family.items():
            if started_at(pid) == start:
                try:
                    lines.append(
                        f"{pid} " + Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode()[:99]
                    )
                except OSError:
                    continue
        return lines

    def assert_gone(self) -> None:
        """Wait for all of the cluster's processes to exit; fail on timeout."""
        wait_for(lambda: not self.left_over(), lambda: f"still running: {self.left_over()}")

    def status(self) -> tuple[int, dict[str, Any]]:
        """Run `kittiwake status --json`; return its exit code and the document ({} without one)."""
        done = subprocess.run(
            [*COMMAND, "status", "--config", str(self.config_path), "--json"],
            capture_output=True,
            text=True,
            timeout=WAIT_LIMIT_S,
            check=False,
        )
        return done.returncode, json.loads(done.stdout) if done.stdout else {}

    def kill(self) -> None:
        """Simulate a power failure: kill all of the cluster's processes at once and wait for them to exit."""
        assert self.process is not None
        self.family |= tree(self.process.pid)
        self.process.kill()
        _kill(self.family)
        self.process.wait()
        self.assert_gone()

    def kill_everything(self) -> None:
        """Clean up after a failed test by stopping the cluster's remaining processes."""
        if self.process is not None and self.process.poll() is None:
            self.family |= tree(self.process.pid)
            self.process.send_signal(signal.SIGINT)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(20)
            end(self.process)
        _kill(self.family)


def children(pid):
    return subprocess.run(["pgrep", "-P", str(pid)], capture_output=True, text=True).stdout.split()


def is_gone(pid):
    state = subprocess.run(["ps", "-o", "stat=", "-p", str(pid)], capture_output=True, text=True).stdout
    return not state.strip() or state.startswith("Z")
