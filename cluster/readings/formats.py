"""Opens a path as a source of publications, in a given or detected format."""

import io
import sys
from pathlib import Path

from cluster.helpers.files import exists
from cluster.readings.contents import STDIN
from cluster.readings.json_lines import JsonLinesFile
from cluster.readings.madrid import MadridYear
from cluster.readings.source import Readings, ReadingsError, open_binary
from cluster.readings.table_form import TableOptions
from cluster.readings.tabular import CsvFile

FORMATS = ("madrid", "csv", "jsonl")


def open_readings(path: str | Path, format: str | None = None, table: TableOptions | None = None) -> Readings:
    """Open a file or folder of readings, plain or gzipped. The path `-` is standard input.

    Args:
        format: One of FORMATS. By default a folder is read as Madrid's data, and a file by its extension.
        table: Overrides for the detection of a CSV file's format, and the `encoding` of any file that is not UTF-8.

    Raises:
        ReadingsError: The path does not exist or is not in that format or encoding, or the format cannot be detected.
            Iteration raises it for invalid bytes after the first 8 MiB.
    """
    path = Path(path)
    if str(path) != STDIN and not exists(path):
        raise ReadingsError(f"{path}: no such file or folder")
    if format is None:
        format = _guess(path)
    elif format not in FORMATS:
        raise ReadingsError(f"format {format!r} is not known; known are {', '.join(FORMATS)}")
    encoding = None if table is None else table.encoding
    if format == "madrid":
        return MadridYear(path, encoding)
    if path.is_dir():
        raise ReadingsError(f"{path}: is a folder; {format} is read from a file")
    return CsvFile(path, table) if format == "csv" else JsonLinesFile(path, encoding)


def _guess(path: Path) -> str:
    if (path / "_kittiwake").is_dir():
        raise ReadingsError(f"{path}: is a cluster's matched output; `kittiwake sub FILTER --since 24h` reads that")
    if path.is_dir():
        return "madrid"
    name = path.name.lower().removesuffix(".gz")
    if name.endswith((".jsonl", ".ndjson")):
        return "jsonl"
    if name.endswith((".csv", ".tsv")):
        return "csv"
    if name == STDIN or name.endswith((".txt", ".dat", ".json")):
        return "jsonl" if _begins_with(path).lstrip(b"\xef\xbb\xbf\xff\xfe\0 \t\r\n")[:1] in (b"{", b"[") else "csv"
    raise ReadingsError(
        f"{path}: cannot detect the format from the file name; specify it: --format {'|'.join(FORMATS)}"
    )


def _begins_with(path: Path) -> bytes:
    """Return the first 64 bytes of a file or of standard input, without consuming them."""
    if str(path) == STDIN:
        stdin = sys.stdin.buffer
        if isinstance(stdin, io.BufferedReader):
            return stdin.peek(64)[:64]
        place = stdin.tell()
        found = stdin.read(64)
        stdin.seek(place)
        return found
    contents, disk = open_binary(path)
    with disk, contents:
        return contents.read(64)
