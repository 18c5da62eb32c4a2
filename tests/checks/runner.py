"""Runs chunks in subprocesses, two at a time where their loads allow it, and records their results."""

import contextlib
import itertools
import math
import shlex
import signal
import subprocess
import tempfile
import time
from pathlib import Path

import click

from tests.checks.plan import Chunk
from tests.checks.record import Record, Result
from tests.checks.work_tree import WorkTree
from tests.support.processes import end
from tests.support.scheduling import HEAVY, Load, may_overlap, take_lowest_priority

TIMEOUT_S = 3600
"""The time after which a chunk counts as hung. The longest chunks take about 20 minutes on a fast machine."""
CLEANUP_S = 20
LINES_SHOWN = 30


class RunningChunk:
    def __init__(self, chunk: Chunk, tree: WorkTree, folder: Path) -> None:
        self.chunk = chunk
        self.tree = tree
        tree.reset_access_times()
        self._began_s = self._unhindered_s = time.monotonic()
        command = [tree.python, "-u", "-m", *shlex.split(chunk.command), *["--durations=10"] * chunk.is_pytest]
        prefix = time.strftime("%Y%m%d-%H%M%S-")
        with tempfile.NamedTemporaryFile(dir=folder, prefix=prefix, suffix=".log", delete=False) as log:
            self._log = log.name
            # In a session of its own, the chunk does not get Ctrl-C, which would be recorded as its failure.
            self._process = subprocess.Popen(
                command,
                cwd=tree.folder,
                env=tree.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                preexec_fn=self._prepare_process,
            )

    def _prepare_process(self) -> None:
        signal.signal(signal.SIGHUP, signal.SIG_DFL)  # under `nohup`, the tests' servers would ignore it too
        if self.chunk.load == Load.SIMULATED:
            take_lowest_priority()

    def runs_beside(self, other: Chunk) -> None:
        """Restart the time limit of a simulation that may get no CPU time."""
        if self.chunk.load == Load.SIMULATED and other.load in HEAVY:
            self._unhindered_s = time.monotonic()

    def result(self) -> Result | None:
        """Return the result, or None while the chunk runs. A chunk that hangs is stopped, and fails."""
        seconds = time.monotonic() - self._began_s
        code = self._process.poll()
        if code is None:
            if time.monotonic() - self._unhindered_s < TIMEOUT_S:
                return None
            self.stop()
            with open(self._log, "a") as log:
                print(f"not ended within {seconds:.0f} s", file=log)
        used = self.tree.used()
        result = Result(self.chunk.command, self.tree.source.hash_of(used), code == 0, round(seconds, 1), self._log)
        result.used_list.write_text("\n".join(used))
        return result

    def stop(self) -> None:
        self._process.send_signal(signal.SIGINT)  # lets fixtures stop their servers and remove their mounts
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(CLEANUP_S)
        end(self._process)


def run_chunks(chunks: list[Chunk], record: Record, trees: list[WorkTree], until_s: float = math.inf) -> list[Result]:
    """Run the chunks, earlier ones first. Those that have not ended by `until_s` get no result."""
    waiting, running, results = list(chunks), [], []
    try:
        while (waiting or running) and time.monotonic() < until_s:
            for chunk in list(waiting):
                free = [tree for tree in trees if all(one.tree is not tree for one in running)]
                if free and all(may_overlap(chunk.load, one.chunk.load) for one in running):
                    waiting.remove(chunk)
                    running.append(RunningChunk(chunk, free[0], record.folder))
            time.sleep(0.05)
            for one, other in itertools.permutations(running, 2):
                one.runs_beside(other.chunk)
            for one in list(running):
                if result := one.result():
                    running.remove(one)
                    record.add(result)
                    results.append(result)
                    _print_result(result)
    finally:
        for one in running:
            one.stop()
            click.echo(f"stopped without a result: python -m {one.chunk.command}")
    return results


def _print_result(result: Result) -> None:
    click.echo(f"{'passed' if result.has_passed else 'FAILED'} in {result.seconds:.0f} s: python -m {result.command}")
    for line in Path(result.log).read_text(errors="replace").splitlines()[-1 if result.has_passed else -LINES_SHOWN :]:
        click.echo(f"    {line}")
