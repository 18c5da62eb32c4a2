"""Reads a CSV file in batches of columns, with the results of `tabular.py`, but several times faster.

Arrow splits the text as long as it is *ordinary*: each line is a valid row of the table's width, which is neither a
summary nor a repeated header. It also parses the plain numbers. Any other cell goes through the file's `Column`, once
for each distinct text. From the first part that is not ordinary, `tabular.py` reads the rest. It also reads every
file's last lines, where the summaries are.
"""

import itertools
import re
from collections.abc import Iterator
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv as arrow_csv

from cluster.readings.batches import ColumnBatch, arrays_of, batched
from cluster.readings.cells import IS_NAME, Column, ColumnKind, Odd
from cluster.readings.contents import blocks_of, lines_of
from cluster.readings.source import DAMAGED
from cluster.readings.tabular import CsvFile, CsvPass
from cluster.readings.totals import HELD_MAX, may_have_labels

PART_CHARACTERS: Final = 4 << 20
TAIL_LINES: Final = HELD_MAX + 1
"""The last lines of a part wait for the next one, because they may be a footer and the reading above it."""
_CELL_BYTES_MAX: Final = 100_000  # below the limit of Python's reader
_WHOLE: Final = r"-?(0|[1-9]\d{0,14})"


def csv_batches(source: CsvFile) -> Iterator[ColumnBatch]:
    """Yield the readings of a file in order, and update its report."""
    with source.open_pass() as reading:
        blocks = iter(reading.blocks)
        line, text = 0, ""  # `text` is the unread text so far, which follows this number of lines
        unread: Iterator[str] = blocks
        while source.form.separator != " " and source.form.separator.isascii():
            pieces, damage = _next_blocks(blocks)
            text += "".join(pieces)
            if damage is not None:
                unread = _raising(damage)
                break
            # The first piece begins with the lines before the data, such as the header.
            skipped = [] if line else list(itertools.islice(lines_of(text), source.form.data_line))
            begin, end = sum(map(len, skipped)), _start_of_tail(text)
            if not pieces or end <= begin or reading.blocks.too_long:
                break
            batch = _ordinary_batch(text[begin:end], line + len(skipped), reading)
            if batch is None:
                break
            line, text = line + len(skipped) + batch.rows, text[end:]
            batch = batch.without_empty_rows()
            source.report.count_taken(batch.rows)
            source.fraction = reading.blocks.fraction
            yield batch
        yield from batched(reading.publications(itertools.chain(blocks_of(text), unread), line))


def _next_blocks(blocks: Iterator[str]) -> tuple[list[str], Exception | None]:
    pieces, length = [], 0
    try:
        while length < PART_CHARACTERS and (block := next(blocks, "")):
            pieces.append(block)
            length += len(block)
    except DAMAGED as error:
        return pieces, error
    return pieces, None


def _raising(error: Exception) -> Iterator[str]:
    yield from ()
    raise error


def _start_of_tail(text: str) -> int:
    """Return where the last TAIL_LINES lines begin."""
    end = len(text)
    for _ in range(TAIL_LINES + 1):
        end = max(text.rfind("\n", 0, end), 0)
    return end + 1 if end else 0


def _ordinary_batch(text: str, lines_before: int, reading: CsvPass) -> ColumnBatch | None:
    """Convert complete lines, and record the notes on their cells. Return None unless the text is ordinary."""
    form = reading.form
    cells = _split(text, form.separator, len(form.columns))
    if cells is None or (not form.keep_totals and may_have_labels(cells[0].unique().to_pylist())):
        return None
    batch, oddities = ColumnBatch(len(cells[0])), list[tuple[int, str, Odd, int]]()
    for column, texts in zip(form.columns, cells, strict=True):
        if column is not None:
            batch.columns[column.name], odd = _converted(column, texts)
            oddities += [(row, column.name, one, count) for row, one, count in odd]
    if any(one.reason == IS_NAME for _, _, one, _ in oddities) or batch.faults(reading.required):
        return None
    for row, name, one, count in sorted(oddities, key=lambda found: found[0]):
        reading.note_cell(name, one, lines_before + row + 1, count)
    return batch


def _split(text: str, separator: str, width: int) -> list[pa.Array] | None:
    """Return the cells by column, or None unless each line is one row that Arrow and Python split alike."""
    data, mark = text.encode(), rf"\x{{{ord(separator):x}}}"
    cell = rf'("([^"\r\n]|"")*"|[^"\r\n{mark}]*)'
    if '"' in text and not pc.match_substring_regex(text, rf"\A({cell}({mark}|\r?\n))*\z").as_py():
        return None
    first = text[: text.index("\n")].rstrip("\r")
    trailing = len(first) - len(first.rstrip(separator))  # the lines may end with separators that the header lacks
    for count in dict.fromkeys((width, width + trailing)):
        names = list(map(str, range(count)))
        try:
            table = arrow_csv.read_csv(
                pa.BufferReader(b"\n" + data),  # at the very start, Arrow would skip a byte order mark
                arrow_csv.ReadOptions(column_names=names, use_threads=False, block_size=len(data) + 2),
                arrow_csv.ParseOptions(delimiter=separator),
                arrow_csv.ConvertOptions(column_types=dict.fromkeys(names, pa.string()), check_utf8=False),
            )
        except pa.ArrowInvalid:
            continue
        columns = [one.combine_chunks() for one in table.columns]
        lengths = [pc.max(pc.binary_length(one)).as_py() or 0 for one in columns]
        is_line_per_row = len(table) == text.count("\n") and text.count("\r") == text.count("\r\n")
        if is_line_per_row and max(lengths) < _CELL_BYTES_MAX and not any(lengths[width:]):
            return columns[:width]
    return None


def _converted(column: Column, texts: pa.Array) -> tuple[list[pa.Array], list[tuple[int, Odd, int]]]:
    """Return a column's values, and for each text that needs a note, its first row and its number of rows."""
    arrays: list[pa.Array] = []
    if column.kind is ColumnKind.NUMBER and not re.fullmatch(r"[-.,\d]+", column.name):
        arrays, texts = _plain_numbers(texts, column.decimal)
        if texts.null_count == len(texts):
            return arrays, []
    encoded = texts.dictionary_encode()
    column.trim_cache()
    read = list(map(column.__getitem__, encoded.dictionary.to_pylist()))
    values = [one.value if isinstance(one, Odd) else one for one in read]
    arrays += [one.take(encoded.indices) for one in arrays_of(values)]
    noted = [(code, one) for code, one in enumerate(read) if isinstance(one, Odd) and one.reason]
    if not noted:
        return arrays, []
    codes = np.asarray(encoded.indices.fill_null(len(read)))
    _, first_rows, counts = np.unique(codes, return_index=True, return_counts=True)
    return arrays, [(int(first_rows[code]), one, int(counts[code])) for code, one in noted]


def _plain_numbers(texts: pa.Array, decimal: str) -> tuple[list[pa.Array], pa.Array]:
    """Parse the cells that can be read in only one way, such as `-12` and `3.5`. Also return the other cells."""
    is_plain = pc.match_substring_regex(texts, rf"\A{_WHOLE}([{decimal[0]}]\d{{1,20}})?\z")
    has_mark = pc.match_substring(texts, decimal[0])
    arrays = []
    if pc.any(is_real := pc.and_(is_plain, has_mark)).as_py():
        reals = pc.if_else(is_real, texts, None)
        arrays.append((reals if decimal[0] == "." else pc.replace_substring(reals, ",", ".")).cast(pa.float64()))
    if pc.any(is_whole := pc.and_not(is_plain, has_mark)).as_py():
        arrays.append(pc.if_else(is_whole, texts, None).cast(pa.int64()))
    return arrays, pc.if_else(is_plain, None, texts)
