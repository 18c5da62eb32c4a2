"""Finds the files of readings that paths stand for, and opens each in its given or detected format."""

import io
import itertools
import re
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote

from cluster.errors import install_hint
from cluster.helpers.files import exists
from cluster.language.normal import Value
from cluster.payloads.text import number_if_obvious
from cluster.readings.contents import STDIN
from cluster.readings.json_lines import JsonLinesFile
from cluster.readings.madrid import KEY_COLUMNS, MadridYear
from cluster.readings.source import DAMAGED, Concatenation, Readings, ReadingsError, open_binary
from cluster.readings.table_form import TableOptions
from cluster.readings.tabular import CsvFile

FORMATS = ("csv", "jsonl", "parquet", "madrid")
_SUFFIXES = {
    **dict.fromkeys((".csv", ".tsv"), "csv"),
    **dict.fromkeys((".jsonl", ".ndjson"), "jsonl"),
    **dict.fromkeys((".parquet", ".parq", ".pq"), "parquet"),
}
_TEXT_SUFFIXES = (".txt", ".dat", ".json")  # the first character decides between CSV and JSON Lines
_NULL_PARTITION = "__HIVE_DEFAULT_PARTITION__"


class InputFile(NamedTuple):
    """A file of readings, or a folder of Madrid's files."""

    path: Path
    format: str
    partition: Mapping[str, Value] = {}
    """For Parquet, the attributes in the names of its folders, such as `meter=m7`."""
    is_one_of_several: bool = False
    """Whether it is listed with other files, for which the user's options may be meant."""

    @property
    def name(self) -> str:
        return "stdin" if str(self.path) == STDIN else str(self.path)

    def open(self, table: TableOptions | None = None) -> Readings:
        """Raises ReadingsError if the file is not in its format or encoding."""
        table = replace(table or TableOptions(), is_shared=self.is_one_of_several)
        if self.format == "madrid":
            return MadridYear(self.path, table.encoding)
        if self.format != "parquet":
            return CsvFile(self.path, table) if self.format == "csv" else JsonLinesFile(self.path, table.encoding)
        if not self.path.is_file():
            raise ReadingsError(f"{self.name}: Parquet cannot be read from a pipe; save it as a file")
        try:
            from cluster.readings.parquet import ParquetFile
        except ModuleNotFoundError as error:
            raise ReadingsError(f"{self.name}: Parquet needs {error.name}: {install_hint('broker')}") from error
        return ParquetFile(self.path, self.partition)


class Listing(NamedTuple):
    files: list[InputFile]
    left_out: list[Path]
    """The files in folders that are not taken for readings, or have another format than the given one."""


def list_inputs(paths: Sequence[str | Path], format: str | None = None) -> Listing:
    """Return the files of readings in the order of `paths`. The path `-` is standard input.

    A folder stands for the files in it and below it, by name, except those whose names begin with `.` or `_`. If
    some have a definite suffix, such as `.csv`, the others are left out, such as `README.txt` and `may.csv.bak`.

    Args:
        format: One of FORMATS. By default it is detected from each file's name.

    Raises:
        ReadingsError: A path does not exist or has no readings, or a file's format cannot be detected.
    """
    if format is not None and format not in FORMATS:
        raise ReadingsError(f"format {format!r} is not known; known are {', '.join(FORMATS)}")
    listing = Listing([], [])
    for path in map(Path, paths):
        if str(path) != STDIN and not exists(path):
            raise ReadingsError(f"{path}: no such file or folder")
        if str(path) != STDIN and path.is_dir():
            folder = _folder_listing(path, format)
            listing.files.extend(folder.files)
            listing.left_out.extend(folder.left_out)
            if not folder.files:
                raise ReadingsError(f"{path}: has no files of readings, whose names end like .csv, .jsonl or .parquet")
        elif found := format or _format_of(path):
            listing.files.append(_input_file(path, found))
        else:
            remedy = f"specify it: --format {'|'.join(FORMATS)}"
            raise ReadingsError(f"{path}: cannot detect the format from the file name; {remedy}")
    return Listing([one._replace(is_one_of_several=len(listing.files) > 1) for one in listing.files], listing.left_out)


def open_readings(path: str | Path, format: str | None = None, table: TableOptions | None = None) -> Readings:
    """Open a file or folder of readings: CSV or JSON Lines, plain or gzipped, or Parquet. `-` is standard input.

    Args:
        format: One of FORMATS. By default it is detected from each file's name.
        table: Overrides for the detection of a CSV file's format, and the `encoding` of any file that is not UTF-8.

    Raises:
        ReadingsError: The path does not exist or is not in that format or encoding, or the format cannot be detected.
            Iteration raises it for invalid bytes after the first 8 MiB.
    """
    return open_files(list_inputs([path], format).files, table)


def open_files(files: Sequence[InputFile], table: TableOptions | None = None) -> Readings:
    """Open files as one source, which reads them in order."""
    sources = [one.open(table) for one in files]
    return sources[0] if len(sources) == 1 else Concatenation(sources)


def _folder_listing(folder: Path, format: str | None) -> Listing:
    found = Listing([], [])
    _list_folder(folder, format, found)
    if not any(map(_has_definite_format, found.files)):
        return found
    doubtful = [one.path for one in found.files if not _has_definite_format(one)]
    return Listing(list(filter(_has_definite_format, found.files)), doubtful + found.left_out)


def _has_definite_format(file: InputFile) -> bool:
    return file.format == "madrid" or _suffix(file.path) in _SUFFIXES


def _list_folder(folder: Path, format: str | None, listing: Listing) -> None:
    if (folder / "_delta_log").is_dir():
        raise ReadingsError(f"{folder}: is a Delta table, whose folder also has deleted rows; export it as Parquet")
    if (folder / "_kittiwake").is_dir():
        raise ReadingsError(f"{folder}: is a cluster's matched output; `kittiwake sub FILTER --since 24h` reads that")
    try:
        entries = sorted((one for one in folder.iterdir() if one.name[0] not in "._"), key=_name_order)
    except OSError as error:
        raise ReadingsError(f"{folder}: {error.strerror or error}") from error
    if format == "madrid" or (format is None and any(map(_is_from_madrid, entries))):
        listing.files.append(InputFile(folder, "madrid"))
        return
    for path in entries:
        if path.is_dir():
            if folder.resolve().is_relative_to(path.resolve()):  # a link that leads in a circle
                listing.left_out.append(path)
            else:
                _list_folder(path, format, listing)
        elif path.is_file() and (found := _format_in_folder(path, format)):
            listing.files.append(_input_file(path, found))
        else:
            listing.left_out.append(path)


def _name_order(path: Path) -> list[str]:
    """Sort `2.csv` before `10.csv`, and `may.csv` before `may-corrected.csv`."""
    padded = re.sub(r"\d+", lambda digits: digits[0].zfill(20), path.name.lower())
    return [*padded.split("."), path.name]


def _input_file(path: Path, format: str) -> InputFile:
    folders = itertools.takewhile(lambda name: "=" in name[1:], reversed(path.absolute().parent.parts))
    pairs = (map(unquote, name.split("=", 1)) for name in folders if format == "parquet")
    partition = {name: number_if_obvious(text) for name, text in pairs if text != _NULL_PARTITION}
    return InputFile(path, format, partition)


def _suffix(path: Path) -> str:
    return Path(path.name.lower().removesuffix(".gz")).suffix


def _format_in_folder(path: Path, given: str | None) -> str | None:
    if given is None:
        return _format_of(path)
    return given if _SUFFIXES.get(_suffix(path), given) == given else None


def _format_of(path: Path) -> str | None:
    if str(path) == STDIN or _suffix(path) in _TEXT_SUFFIXES:
        return "jsonl" if _begins_with(path).lstrip(b"\xef\xbb\xbf\xff\xfe\0 \t\r\n")[:1] in (b"{", b"[") else "csv"
    return _SUFFIXES.get(_suffix(path))


def _is_from_madrid(path: Path) -> bool:
    """Return whether a file has the header of Madrid's hourly values, in any encoding."""
    if _suffix(path) != ".csv" or not path.is_file():
        return False
    try:
        start = _begins_with(path, 1024).replace(b"\0", b"").upper()
    except DAMAGED:  # its reader reports that
        return False
    return all(name.encode() in start for name in (*KEY_COLUMNS, "H01", "V01"))


def _begins_with(path: Path, size: int = 64) -> bytes:
    """Return the first bytes of a file or of standard input, without consuming them."""
    if str(path) == STDIN:
        stdin = sys.stdin.buffer
        if isinstance(stdin, io.BufferedReader):
            return stdin.peek(size)[:size]
        place = stdin.tell()
        found = stdin.read(size)
        stdin.seek(place)
        return found
    contents, disk = open_binary(path)
    with disk, contents:
        return contents.read(size)
