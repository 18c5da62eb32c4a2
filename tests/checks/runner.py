"""Runs chunks in subprocesses, two at a time where their loads allow it, and records their results."""

from __future__ import annotations

import contextlib
import math
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import click

from tests.checks.plan import Chunk
from tests.checks.record import Record, Result, Source
from tests.support.processes import end
from tests.support.scheduling import PROCESSES, may_overlap

SEEDS_TIMEOUT_S = 1200
TESTS_TIMEOUT_S = 3600
CLEANUP_S = 20
LINES_SHOWN = 30


class RunningChunk:
    def __init__(self, chunk: Chunk, folder: Path) -> None:
        self.chunk = chunk
        self._began_s = time.monotonic()
        command = [sys.executable, "-u", "-m", *shlex.split(chunk.command), *["--durations=10"] * chunk.is_pytest]
        prefix = time.strftime("%Y%m%d-%H%M%S-")
        with tempfile.NamedTemporaryFile(dir=folder, prefix=prefix, suffix=".log", delete=False) as log:
            self._log = log.name
            # In a session of its own, the chunk does not get Ctrl-C, which would be recorded as its failure.
            self._process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )

    def result(self, source: Source) -> Result | None:
        """Return the result, or None while the chunk runs. A chunk that hangs is stopped, and fails."""
        seconds = time.monotonic() - self._began_s
        code = self._process.poll()
        if code is None:
            if seconds < (TESTS_TIMEOUT_S if self.chunk.is_pytest else SEEDS_TIMEOUT_S):
                return None
            self.stop()
            with open(self._log, "a") as log:
                print(f"not ended within {seconds:.0f} s", file=log)
        return Result(self.chunk.command, source.hash_for(self.chunk), code == 0, round(seconds, 1), self._log)

    def stop(self) -> None:
        self._process.send_signal(signal.SIGINT)  # lets fixtures stop their servers and remove their mounts
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(CLEANUP_S)
        end(self._process)


def run_chunks(chunks: list[Chunk], record: Record, source: Source, until_s: float = math.inf) -> list[Result]:
    """Run the chunks, earlier ones first. Those that have not ended by `until_s` get no result."""
    waiting, running, results = list(chunks), [], []
    try:
        while (waiting or running) and time.monotonic() < until_s:
            for chunk in list(waiting):
                if len(running) < PROCESSES and all(may_overlap(chunk.load, one.chunk.load) for one in running):
                    waiting.remove(chunk)
                    running.append(RunningChunk(chunk, record.folder))
            time.sleep(0.05)
            for one in list(running):
                if result := one.result(source):
                    running.remove(one)
                    has_changed = Source().hash_for(one.chunk) != result.source
                    record.add(result._replace(source="changed") if has_changed else result)
                    results.append(result)
                    _print_result(result)
                    if has_changed:
                        raise click.ClickException("the source has changed during the run; start it again")
    finally:
        for one in running:
            one.stop()
            click.echo(f"stopped without a result: python -m {one.chunk.command}")
    return results


def _print_result(result: Result) -> None:
    click.echo(f"{'passed' if result.has_passed else 'FAILED'} in {result.seconds:.0f} s: python -m {result.command}")
    for line in Path(result.log).read_text(errors="replace").splitlines()[-1 if result.has_passed else -LINES_SHOWN :]:
        click.echo(f"    {line}")
