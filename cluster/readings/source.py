"""The interface of a publication source, the report of a pass over it, and helpers for gzipped files."""

import contextlib
import gzip
import os
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Protocol, cast

from cluster.errors import KittiwakeError
from cluster.helpers.quantities import plural
from cluster.helpers.text_files import EncodingError, TextDecoder
from cluster.language.normal import Value

Publication = dict[str, Value]

TROUBLES_KEPT = 1_000
"""Maximum number of problems listed in a report. Further ones are only counted, which bounds memory use."""

DAMAGED = (OSError, EOFError, zlib.error)
"""The exceptions raised by reading a truncated or corrupt file, plain or gzipped."""

ENCODING_SCOPE = ". The option applies to every file, so read files that are UTF-8 with a separate command"
ENCODING_REMEDY = (
    f"save the file as UTF-8, or name its encoding with --encoding, such as cp1252, cp1250 or utf-16{ENCODING_SCOPE}"
)


class ReadingsError(KittiwakeError):
    """A source of readings is unusable: the path is missing, or is not in the requested format."""

    code = "readings"


class UndecodableError(ReadingsError):
    """A source of readings has bytes that are invalid in its encoding, so the rest of it cannot be read."""


@contextlib.contextmanager
def naming(name: str) -> Iterator[None]:
    """Add a file's name to an error that lacks it, such as one about its times."""
    try:
        yield
    except UndecodableError:  # which has the name and the line already
        raise
    except ReadingsError as error:
        if str(error).startswith(f"{name}:"):
            raise
        raise ReadingsError(f"{name}: {error}") from error


@dataclass(frozen=True, slots=True)
class Trouble:
    """A part of a file that could not be published. `line` is 1-based; 0 means the whole file."""

    file: str
    line: int
    reason: str

    def __str__(self) -> str:
        where = f"{self.file}:{self.line}" if self.line else self.file
        return f"{where}: {self.reason}"


@dataclass(slots=True)
class Note:
    """A warning that some input was altered or omitted `count` times, first on `line`."""

    file: str
    line: int
    text: str
    count: int = 1

    def __str__(self) -> str:
        more = f" ({self.count:,} times)" if self.count > 1 else ""
        return f"{self.file}:{self.line}: {self.text}{more}"


@dataclass(slots=True)
class ReadingsReport:
    """The counters and problems of one pass over a source, updated as it is read."""

    rows: int = 0
    """Data rows read, including unusable ones. Headers and empty lines do not count."""
    values: int = 0
    """The measured values in the rows read, valid or not. CSV and JSON Lines count one per row."""
    valid: int = 0
    """Values that are finite and not flagged as invalid. Each becomes one publication."""
    published: int = 0
    """Publications yielded so far. Until the source is read to its end, this can be less than `valid`."""
    unused_rows: int = 0
    """Rows that yielded no publication."""
    trouble_count: int = 0
    """The total number of problems, including those not listed in `troubles`."""
    faults: int = 0
    """The number of problems caused by malformed input, as opposed to values that the file flags as invalid."""
    troubles: list[Trouble] = field(default_factory=list)
    """The first TROUBLES_KEPT problems, in the order found."""
    notes: dict[str, Note] = field(default_factory=dict)
    """One warning for each way in which input was altered or omitted when published, such as dropped lists."""
    damage: Trouble | None = None
    """The first problem after which the rest of a file could not be read. It also counts as a fault."""

    def trouble(self, file: str, line: int, reason: str, *, unused_row: bool = False, fault: bool = True) -> None:
        self.trouble_count += 1
        self.faults += fault
        self.unused_rows += unused_row
        if len(self.troubles) < TROUBLES_KEPT:
            self.troubles.append(Trouble(file, line, reason))

    def refuse(self, file: str, line: int, reason: str) -> None:
        """Count a row of one value as read, and as invalid."""
        self.rows += 1
        self.values += 1
        self.trouble(file, line, reason, unused_row=True)

    def record_damage(self, file: str, reason: str) -> None:
        """Record that the rest of a file cannot be read."""
        self.trouble(file, 0, reason)
        self.damage = self.damage or Trouble(file, 0, reason)

    def note(self, kind: str, file: str, line: int, text: str, count: int = 1) -> None:
        """Record a warning. The first of each `kind` is stored with its location, and repeats are only counted."""
        found = self.notes.get(kind)
        if found is None:
            self.notes[kind] = Note(file, line, text, count)
        else:
            found.count += count

    def count_taken(self, rows: int) -> None:
        """Count rows that have each become one publication."""
        self.rows += rows
        self.values += rows
        self.valid += rows
        self.published += rows

    def add(self, other: ReadingsReport) -> None:
        """Add the report of a later source."""
        for name in ("rows", "values", "valid", "published", "unused_rows", "trouble_count", "faults"):
            setattr(self, name, getattr(self, name) + getattr(other, name))
        self.troubles += other.troubles[: TROUBLES_KEPT - len(self.troubles)]
        self.damage = self.damage or other.damage
        for kind, note in other.notes.items():
            self.note(kind, note.file, note.line, note.text, note.count)


class Readings(Protocol):
    """A source of publications."""

    @property
    def report(self) -> ReadingsReport:
        """The report of the current or most recent pass over the source."""
        ...

    @property
    def fraction(self) -> float:
        """The progress of the current pass, from 0 to 1. It never decreases during a pass."""
        ...

    def __iter__(self) -> Iterator[Publication]: ...


class Concatenation:
    """A source that reads other sources one after another."""

    def __init__(self, sources: Sequence[Readings]) -> None:
        self._sources = sources
        self._begun = 0  # the number of sources that the current pass has reached

    @property
    def report(self) -> ReadingsReport:
        report = ReadingsReport()
        for source in self._sources[: self._begun]:
            report.add(source.report)
        return report

    @property
    def fraction(self) -> float:
        return (self._begun - 1 + self._sources[self._begun - 1].fraction) / len(self._sources) if self._begun else 0.0

    def __iter__(self) -> Iterator[Publication]:
        for number, source in enumerate(self._sources, 1):
            self._begun = number
            yield from source


def open_binary(path: Path) -> tuple[IO[bytes], IO[bytes]]:
    """Open a file, detecting gzip by its magic bytes, and return (uncompressed stream, raw file).

    Use the raw file's position to measure progress. The caller must close both.
    """
    try:
        disk = path.open("rb")
    except OSError as error:
        raise ReadingsError(f"{path}: {error.strerror or error}") from error
    gzipped = disk.read(2) == b"\x1f\x8b"
    disk.seek(0)
    return (cast("IO[bytes]", gzip.open(disk, "rb")) if gzipped else disk), disk


class ReadingsDecoder(TextDecoder):
    """Decodes a file of readings. Raises ReadingsError, which names the option for other encodings."""

    def __init__(self, path: str | Path, encoding: str | None) -> None:
        try:
            super().__init__(str(path), encoding, ENCODING_REMEDY)
        except EncodingError as error:
            raise ReadingsError(str(error)) from error

    def decode(self, chunk: bytes, *, is_last: bool) -> str:
        try:
            return super().decode(chunk, is_last=is_last)
        except EncodingError as error:
            raise UndecodableError(str(error)) from error


def size_bytes(path: Path) -> int:
    try:
        return max(1, os.stat(path).st_size)
    except OSError as error:
        raise ReadingsError(f"{path}: {error.strerror or error}") from error


def describe_report(report: ReadingsReport) -> str:
    return (
        f"read {plural(report.values, 'value')} in {plural(report.rows, 'row')}, {report.valid:,} valid, "
        f"{report.published:,} taken; {plural(report.unused_rows, 'row')} could not be used"
    )
