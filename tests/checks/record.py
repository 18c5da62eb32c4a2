"""Stores the result and the output of every chunk, with a hash of the source that it ran on.

The record is only appended to, so a later pass does not erase a failure. It is outside the checkout, so that all clones
on a machine share it and its lock.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import click

from tests.checks.plan import Chunk


class Source:
    """The files of the checkout in the current directory, whether committed or not."""

    def __init__(self) -> None:
        listed = subprocess.check_output(["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"])
        common = hashlib.sha256()
        self._test_modules: dict[Path, str] = {}
        for name in sorted(set(listed.split(b"\0"))):
            if (path := Path(os.fsdecode(name))).is_file():
                digest = hashlib.sha256(name + b"\0" + path.read_bytes())
                if path.match("test_*.py"):
                    self._test_modules[path] = digest.hexdigest()[:8]
                else:
                    common.update(digest.digest())
        self.common = common.hexdigest()[:16]
        """The hash of all files but the test modules. No chunk runs the code of another chunk's test module."""

    def hash_for(self, chunk: Chunk) -> str:
        return self.common + self._test_modules.get(Path(chunk.path).with_suffix(".py"), "")


class Result(NamedTuple):
    command: str
    source: str
    has_passed: bool
    seconds: float
    log: str
    """The file with the chunk's output."""


class Record:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._path = folder / "results.jsonl"
        self._path.touch()
        data = self._path.read_bytes()
        complete = data[: data.rfind(b"\n") + 1]
        os.truncate(self._path, len(complete))  # a run may have been killed in the middle of a line
        self._results = [Result(**json.loads(line)) for line in complete.splitlines()]

    def add(self, result: Result) -> None:
        self._results.append(result)
        with self._path.open("a") as file:
            print(json.dumps(result._asdict()), file=file)

    def results_of(self, chunk: Chunk, source: Source) -> list[Result]:
        """Return the results of a chunk on this source, oldest first."""
        return [one for one in self._results if (one.command, one.source) == (chunk.command, source.hash_for(chunk))]

    def unresolved(self, source: Source) -> list[Chunk]:
        """Return the chunks that have failed on this source, or in their last run on any."""
        last = {one.command: one for one in self._results}
        return [
            chunk
            for chunk in map(Chunk, last)
            if not all(one.has_passed for one in (last[chunk.command], *self.results_of(chunk, source)))
        ]


@contextlib.contextmanager
def open_record() -> Iterator[Record]:
    """Lock the record. A second run is refused, because the two would starve each other's tests."""
    folder = Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state", "kittiwake-checks")
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise click.ClickException(f"another release check or soak is running, and holds {lock.name}") from None
        yield Record(folder)
