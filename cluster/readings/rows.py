"""Splits CSV text into batches of rows, and tracks their line numbers.

The input is blocks of complete lines. A quoted field can contain line breaks, so a row may continue in the next block,
up to LINE_BYTES_MAX. After a quote that is not closed, only that one line is skipped.

A stray quote often seems to be closed by an unrelated quote further down, which would join all rows in between into one
field. A row that spans lines is therefore accepted only if its quoting is well-formed and its lines are not rows of
numbers themselves.
"""

import csv
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from cluster.readings.contents import LINE_BYTES_MAX, lines_of
from cluster.readings.source import DAMAGED

_LINE_END = re.compile(r"\r\n|\r|\n")
_UNCLOSED: Final = "a quote is opened and not closed"
_TOO_LONG: Final = f"a field is longer than {csv.field_size_limit()} characters, or its quote is not closed"
_STRAY: Final = f"{_UNCLOSED} on this line"
_NUMBER = re.compile(r"\s*[+-]?\d[\d.,]*\s*")
_SENTINEL: Final = "\x1fend\x1f"  # an extra last line, which an unclosed quote swallows


class RowBatch(NamedTuple):
    """A batch of CSV rows, optionally followed by one error."""

    rows: list[list[str]]
    lines: Sequence[int]
    """The 1-based number of the line on which each row ends."""
    trouble: str = ""
    """The parse error in the row after this batch, on line `at`, or "" if there is none."""
    at: int = 0
    damaged: bool = False
    """Whether the file is corrupt, so that nothing more can be read."""
    is_summary: bool = False
    """Whether the rows are totals or footnotes instead of readings; see `totals.py`."""


def read_rows(blocks: Iterable[str], separator: str, line: int = 0) -> Iterator[RowBatch]:
    """Parse blocks of complete lines into batches of rows. `line` is the number of lines before the first block."""
    source = iter(blocks)
    unfinished = ""  # the start of a row that continues in the next block
    damage = ""
    ended = False
    while not ended:
        try:
            block = next(source, None)
        except DAMAGED as error:
            block, damage = None, str(error)
        ended = block is None
        text = unfinished + (block or "")
        unparsed, quoted = list(lines_of(text)), '"' in text
        unfinished = ""
        while unparsed and not unfinished:
            rows, trouble = _parse(unparsed, separator, quoted)
            if not trouble and len(rows) == len(unparsed):  # the usual case: one row per line
                yield RowBatch(rows, range(line + 1, line + len(unparsed) + 1))
                line += len(unparsed)
                break
            end_lines = _line_numbers(rows, line)
            unparsed = unparsed[end_lines[-1] - line :] if rows else unparsed
            line = end_lines[-1] if rows else line
            if trouble == _UNCLOSED and not ended and sum(map(len, unparsed)) <= LINE_BYTES_MAX:
                unfinished, trouble = "".join(unparsed), ""  # the next block may close the quote
            elif trouble == _UNCLOSED:
                yield RowBatch(rows, end_lines, trouble, line + 1)
                yield from _rows_after_open_quote(unparsed[1:], separator, line + 1)
                line += len(unparsed)
                break
            elif trouble:
                line, unparsed = line + 1, unparsed[1:]  # skip the faulty line
            if rows or trouble:
                yield RowBatch(rows, end_lines, trouble, line)
    if damage:
        yield RowBatch([], (), f"damaged, what follows line {line} is lost: {damage}", line, damaged=True)


def _rows_after_open_quote(lines: list[str], separator: str, line: int) -> Iterator[RowBatch]:
    """Parse the lines that follow an unclosed quote, as one row per line.

    This takes linear time. A quote that one of these lines leaves open is not closed either, so no row spans lines.
    """
    begin = 0
    for at, one in enumerate(lines):
        if '"' in one and _parse([one], separator, True)[1] == _UNCLOSED:
            yield from read_rows(["".join(lines[begin:at])], separator, line + begin)
            yield RowBatch([], (), _UNCLOSED, line + at + 1)
            begin = at + 1
    yield from read_rows(["".join(lines[begin:])], separator, line + begin)


def _parse(lines: list[str], separator: str, quoted: bool) -> tuple[list[list[str]], str]:
    """Parse CSV lines up to the first error, and return the rows and the error message.

    The error is _UNCLOSED if the text ends inside quotes. `quoted` is whether the lines contain any quote character.
    """
    reader = csv.reader([*lines, _SENTINEL] if quoted else lines, delimiter=separator, skipinitialspace=True)
    rows: list[list[str]] = []
    try:
        if not quoted:
            rows.extend(reader)  # on an error, the rows parsed so far stay in the list
        begin = 0
        for row in reader:
            end = reader.line_num
            if begin + 1 < end <= len(lines) and _has_stray_quote(lines[begin:end], separator):
                return rows, _STRAY
            rows.append(row)
            begin = end
    except csv.Error as error:
        return rows, _TOO_LONG if "field larger" in str(error) else str(error)
    if quoted and rows.pop() != [_SENTINEL]:
        return rows, _UNCLOSED
    return rows, ""


def _has_stray_quote(lines: list[str], separator: str) -> bool:
    """Return whether a multi-line CSV row is probably several rows joined by a stray quote."""
    # Strict parsing rejects text after a closing quote, so harmless spaces are removed first. `(?!)` matches nothing.
    padding = re.compile(rf'" +(?={re.escape(separator)}|[\r\n]|$)' if separator != " " else "(?!)")
    try:
        unpadded = (padding.sub('"', line) for line in lines)
        next(csv.reader(unpadded, delimiter=separator, skipinitialspace=True, strict=True))
    except csv.Error:
        return True
    rows = [line.replace('"', "").split(separator) for line in lines if line.strip()]
    if len(rows) < 2 or len(rows[0]) < 2 or any(len(row) != len(rows[0]) for row in rows):
        return False
    return any(all(map(_NUMBER.fullmatch, column)) for column in zip(*rows, strict=True))


def _line_numbers(rows: list[list[str]], line: int) -> list[int]:
    """Return the line number on which each row ends, counting on from `line` and including quoted line breaks."""
    found = []
    for row in rows:
        line += 1 + sum(len(_LINE_END.findall(cell)) for cell in row if "\n" in cell or "\r" in cell)
        found.append(line)
    return found
