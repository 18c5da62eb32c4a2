"""Stores the result and the output of every chunk, with a hash of the files that it used.

The record is only appended to, so a later pass does not erase a failure. It is outside the checkout, so that all clones
on a machine share it.
"""

import contextlib
import fcntl
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import click

from tests.checks.plan import Chunk
from tests.checks.source import Source


class Result(NamedTuple):
    command: str
    source: str
    """The hash of the files that the chunk used."""
    has_passed: bool
    seconds: float
    log: str
    """The file with the chunk's output."""

    @property
    def used_list(self) -> Path:
        """The file that lists the used files, one per line."""
        return Path(self.log).with_suffix(".used")

    def holds_for(self, source: Source) -> bool:
        return self.used_list.exists() and source.hash_of(self.used_list.read_text().splitlines()) == self.source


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
        return [one for one in self._results if one.command == chunk.command and one.holds_for(source)]

    def seconds_of(self, chunk: Chunk) -> float:
        """Return how long the chunk took in its last run, with any seeds, or 0 if it has never run."""
        return next((one.seconds for one in reversed(self._results) if Chunk(one.command).kind == chunk.kind), 0)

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
    """Lock the record. A second run that skips the machine's lock is refused, because it needs the same work trees."""
    folder = Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state", "kittiwake-checks")
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise click.ClickException(f"another release check or soak is running, and holds {lock.name}") from None
        yield Record(folder)
