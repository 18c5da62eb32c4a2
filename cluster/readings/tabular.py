"""Reads publications from CSV and similar files, plain or gzipped, as spreadsheets and data loggers write them.

`table_form.py` detects the format from a sample, and rows are then parsed in batches, column by column. Invalid rows
and summary rows are reported and skipped. A cell that does not match its column's type is published as text, and
reported with its line number.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import cast

from cluster.readings.cells import EMPTY, IS_NAME, Odd
from cluster.readings.contents import LINE_BYTES_MAX, Blocks, Contents, TextSource, lines_of
from cluster.readings.json_lines import JsonLinesFile
from cluster.readings.required import Required
from cluster.readings.source import Publication, ReadingsReport
from cluster.readings.table_form import TableForm, TableOptions, detect_form, is_comment
from cluster.readings.totals import label_of
from cluster.readings.values import ValueRefused

__all__ = ["LINE_BYTES_MAX", "CsvFile", "JsonLinesFile"]


class CsvFile(TextSource):
    """A source that reads a CSV file whose header names the attributes. `form` is the detected format.

    Raises:
        ReadingsError: The file has no header, is not in its encoding, or its format is ambiguous.
    """

    def __init__(self, path: str | Path, options: TableOptions | None = None) -> None:
        options = options or TableOptions()
        self._contents = Contents(path, options.encoding)
        self._name = self._contents.name
        self.report = ReadingsReport()
        self.fraction = 0.0
        self.required = Required()
        self.form: TableForm = detect_form(self._contents.first_part(), options, str(path))
        if self._name.lower().removesuffix(".gz").endswith(".tsv"):
            self.form.usual = "\t"

    @property
    def read_as(self) -> str:
        """A description of the detected format, such as `semicolons, decimal commas`; "" for plain CSV."""
        return str(self.form)

    def __iter__(self) -> Iterator[Publication]:
        with self.open_pass() as reading:
            yield from reading.publications(reading.blocks)

    @contextmanager
    def open_pass(self) -> Iterator[CsvPass]:
        """Begin to read the file, with a new report."""
        self.report = ReadingsReport()
        self.fraction = 0.0
        try:
            with self._contents.blocks() as blocks:
                yield CsvPass(self._name, self.form, blocks, self.report, self)
        finally:  # a command may keep thousands of files
            for column in self.form.columns:
                if column is not None:
                    column.clear_cache()
        self.fraction = 1.0


class CsvPass:
    """Reads a CSV file once, and updates the report and `progress.fraction`."""

    def __init__(self, file: str, form: TableForm, blocks: Blocks, report: ReadingsReport, progress: CsvFile) -> None:
        self._file = file
        self.form = form
        self.blocks = blocks
        self._report = report
        self._progress = progress
        self.required = progress.required
        self._width = len(form.columns)
        self._columns = form.columns
        self._names = [column.name for column in form.columns if column is not None]

    def publications(self, unread: Iterable[str], lines_before: int = 0) -> Iterator[Publication]:
        """Yield the readings in the rest of the file, which `unread` has in blocks of complete lines."""
        report = self._report
        for rows, lines, trouble, trouble_line, damaged, is_summary in self.form.batches(unread, lines_before):
            self._progress.fraction = self.blocks.fraction
            if is_summary:
                text = f"the row {label_of(rows[0])[:40]!r} is a summary and is left out; --keep-totals keeps it"
                report.note("summary", self._file, lines[0], text)
                continue
            if not isinstance(lines, range):  # a range means that every row has one line
                self._note_joined_lines(rows, lines)
            for column in self._columns:
                if column is not None:
                    column.trim_cache()
            for publication in self._convert_columns(rows, lines) or self._convert_rows(rows, lines):
                report.rows += 1
                report.values += 1
                report.valid += 1
                report.published += 1
                yield publication
            if damaged:
                report.record_damage(self._file, trouble)
            elif trouble:
                self._refuse(trouble_line, trouble)

    def _note_joined_lines(self, rows: list[list[str]], lines: Sequence[int]) -> None:
        """Warn about multi-line cells that may be caused by a stray quote.

        A cell is suspect if one of its lines has as many separators as a whole row.
        """
        separator = self.form.separator
        for line, row in zip(lines, rows, strict=True):
            text = separator.join(row)
            if line > self.form.data_line and ("\n" in text or "\r" in text):
                joined = list(lines_of(text))
                if any(one.count(separator) >= max(self._width - 1, 1) for one in joined[1:]):
                    about = f"a quote joins this line and the next {len(joined) - 1} into one row; is it a stray quote?"
                    self._report.note("joined", self._file, line - len(joined) + 1, about)

    def _refuse(self, line: int, reason: str) -> None:
        self._report.refuse(self._file, line, reason)

    def _convert_columns(self, rows: list[list[str]], lines: Sequence[int]) -> Iterator[Publication] | None:
        """Convert a batch on the fast path. Return None if a row has the wrong width or may be invalid."""
        if not rows or lines[0] <= self.form.data_line:
            return None
        widths = set(map(len, rows))
        if 0 in widths and not self.blocks.too_long:  # an overlong line looks blank, and must be reported
            widths.discard(0)
            rows = list(filter(None, rows))
        if widths != {self._width}:
            return None
        names = []
        values = []
        has_empty = False
        for column, cells in zip(self._columns, zip(*rows, strict=True), strict=True):
            if column is None:
                continue
            converted = column.read(cells)
            if not column.odd.isdisjoint(cells):
                return None
            if column.empty.issuperset(cells):
                continue
            has_empty = has_empty or not column.empty.isdisjoint(cells)
            names.append(column.name)
            values.append(converted)
        converted_rows = (dict(zip(names, row, strict=True)) for row in zip(*values, strict=True))
        publications = cast("Iterator[Publication]", converted_rows)
        if has_empty:
            filled = ({name: value for name, value in one.items() if value is not EMPTY} for one in converted_rows)
            publications = cast("Iterator[Publication]", filter(None, filled))
        if not self.required.groups:
            return publications
        checked = list(publications)
        return None if any(map(self.required.fault, checked)) else iter(checked)

    def _convert_rows(self, rows: list[list[str]], lines: Sequence[int]) -> Iterator[Publication]:
        """Convert a batch row by row (the slow path), and report invalid rows and cells."""
        for line, row in zip(lines, rows, strict=True):
            if line in self.blocks.too_long:
                self._refuse(line, f"longer than {LINE_BYTES_MAX} bytes")
            elif line > self.form.data_line and len(row) != self._width and is_comment(row):
                self._report.note("comment", self._file, line, "a comment is left out")
            elif line > self.form.data_line and any(map(str.strip, row)):
                try:
                    publication = self._publication(line, row)
                except ValueRefused as error:
                    self._refuse(line, str(error))
                    continue
                if publication:
                    yield publication

    def _publication(self, line: int, row: list[str]) -> Publication:
        """Convert a row to attributes, or to {} if it repeats the header. Raises ValueRefused for an invalid row."""
        width = self._width
        if len(row) != width and (len(row) < width or any(map(str.strip, row[width:]))):
            where = "the first row" if self.form.names_line == 1 else f"line {self.form.names_line}"
            raise ValueRefused(f"{len(row)} field{'s' * (len(row) != 1)} where {where} has {width}")
        publication: Publication = {}
        odd: list[tuple[str, Odd]] = []
        for column, cell in zip(self._columns, row, strict=False):
            if column is None:
                continue
            value = column[cell]
            if isinstance(value, Odd):
                if value.reason:
                    odd.append((column.name, value))
                if value.value is None:
                    continue
                value = value.value
            publication[column.name] = value
        if odd and list(publication.items()) == [(name, name) for name in self._names]:
            return {}
        if publication and (fault := self.required.fault(publication)):
            raise ValueRefused(fault)
        for name, value in odd:
            if value.reason != IS_NAME:
                self.note_cell(name, value, line)
        return publication

    def note_cell(self, name: str, cell: Odd, line: int, count: int = 1) -> None:
        self._report.note(f"{name} {cell.reason}", self._file, line, f"{name} {cell.reason}: {cell.text!r}", count)
