"""Detects the format of a CSV file from a sample: its separator, header row, column types and decimal mark.

`detect_form` rejects a file that is ambiguous. It decides in this order:

    separator   the one that gives most rows the same width; a comma loses to another separator in the header,
                because commas also occur in decimals and names; comments do not count
    header      the first full row of words above the first data row; titles above it and unit rows below are skipped
    types       number, bool or text, from all sampled cells of the column (`cells.py`)
    decimals    from the column's unambiguous cells, or else from those of the other columns
"""

import csv
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice, pairwise, zip_longest
from typing import Final, NamedTuple

from cluster.readings.cells import (
    COMMA,
    EITHER,
    MISSING,
    NUMBERS,
    POINT,
    Column,
    ColumnKind,
    Evidence,
    kind_of,
    shape_of,
)
from cluster.readings.contents import BLOCK_BYTES, blocks_of, lines_of
from cluster.readings.rows import RowBatch, read_rows
from cluster.readings.source import ReadingsError
from cluster.readings.time_columns import ANY_NAME, CLOCK, DATE_OR_CLOCK, is_time_name, looks_like_time
from cluster.readings.totals import without_totals

SEPARATORS: Final = {"\t": "tabs", ";": "semicolons", "|": "bars", ",": "commas", " ": "spaces"}
"""The supported field separators and their display names, in order of preference."""

COLUMNS_MAX: Final = 16_384
"""Maximum number of columns, the same as in Excel."""

HEAD_ROWS: Final = 400
"""The number of rows used to detect the separator and the header."""

_UNITS: Final = frozenset(
    """
    s sec ms us ns min h hr d m mm cm km m/s km/h kn kt mph g kg mg k c f degc degf deg v mv a ma w kw kwh wh hz khz
    pa hpa kpa mbar bar inhg db dba lx lux l ml n j ohm ppm ppb ppt psu ph ntu rh unix utc iso
    avg smp min max std tot text string float int integer number double unit units
    """.split()  # noqa: SIM905
)
"""Lower-case words that identify a row of units. Units with special characters, such as µg/m³, match _SIGNED."""
_SIGNED = re.compile(r".*[%‰°²³µμΩ].*|[A-Za-z]+/[A-Za-z]+\d?|[A-Za-z /]+[-^]-?\d|deg\.? \w+|\d+[sdn]")

_LOGGERS: Final = {"TOA5": 4, "TOACI1": 2}
"""The header lines of Campbell Scientific loggers, by the format's name in the first cell. Line 2 has the names."""


class Row(NamedTuple):
    line: int  # the number of the line on which the row ends
    cells: list[str]


@dataclass(frozen=True, slots=True)
class TableOptions:
    """User overrides for reading a CSV file. Options that are left unset are detected, except `encoding`."""

    separator: str | None = None
    decimal: str | None = None
    """The decimal mark for ambiguous cells, `.` or `,`."""
    names_in_line: int | None = None
    """The 1-based line number of the header."""
    text: tuple[str, ...] = ()
    """Names of columns to read as text, even if they look numeric."""
    encoding: str | None = None
    """The encoding of a file that is not UTF-8, such as `cp1250`. It also applies to formats other than CSV."""
    keep_totals: bool = False
    """Whether rows such as a final `Total` are readings."""
    is_shared: bool = False
    """Whether the options apply to several files. `decimal` then settles ambiguous files, but overrides no other."""


@dataclass(slots=True)
class TableForm:
    separator: str
    names_line: int
    """The 1-based line number of the header."""
    data_line: int
    """The number of the last line before the data."""
    columns: list[Column | None]
    """The columns in file order, with None for an unnamed column that is skipped."""
    notes: list[str] = field(default_factory=list)
    """Descriptions of detection results that may surprise the user."""
    usual: str = ","
    """The separator that the file extension implies, which `str()` therefore does not mention."""
    keep_totals: bool = False
    units: dict[str, str] = field(default_factory=dict)
    """Each column's text in the rows between the header and the data."""

    def batches(self, blocks: Iterable[str], line: int = 0) -> Iterator[RowBatch]:
        """Split the file's text into rows, and mark its summary rows. `line` is the number of lines before `blocks`."""
        batches = read_rows(blocks, self.separator, line)
        return batches if self.keep_totals else without_totals(batches, self.data_line)

    def __str__(self) -> str:
        """Describe the format, such as `semicolons, decimal commas, names in line 4`; "" for plain CSV."""
        parts = []
        if self.separator != self.usual:
            parts.append(SEPARATORS.get(self.separator, f"{self.separator!r} between fields"))
        if any(column is not None and "," in column.decimal for column in self.columns):
            parts.append("decimal commas")
        if self.names_line != 1:
            parts.append(f"names in line {self.names_line}")
        return ", ".join([*parts, *self.notes])


def detect_form(text: str, options: TableOptions, source: str) -> TableForm:
    """Detect a CSV file's format from its initial text, which may end in the middle of a row.

    Raises:
        ReadingsError: The file has no header or is ambiguous. The message starts with `source`.
    """
    text, separator, skipped = _detect_separator(text, options)
    first = next(read_rows(blocks_of(text), separator), None)
    if first is not None and first.trouble and not first.rows:
        raise ReadingsError(f"{source}: its first row is not valid CSV: {first.trouble}")
    head = _first_rows(text, separator, HEAD_ROWS, skipped)
    if not head:
        raise ReadingsError(f"{source}: empty; the first row of a CSV file names the attributes")
    if not options.keep_totals:
        batches = without_totals([RowBatch([row.cells for row in head], [row.line for row in head])], head[0].line)
        head = [
            row for batch in batches if not batch.is_summary for row in map(Row, batch.lines, batch.rows, strict=True)
        ]
    if separator == " ":
        _name_clock([row for _, row in head])
    header_at, data_at = _find_header(head, separator, options, source)
    if options.names_in_line is None and (later := _header_of_readings(head, header_at)):
        header_at, data_at = later, later + 1 + _count_unit_rows(head, later)
    names_line, names = head[header_at]
    columns = _column_names(names, head[data_at:], options, source)
    form = TableForm(separator, names_line, head[data_at - 1].line, [], keep_totals=options.keep_totals)
    left_out = [line for line, _ in head[header_at + 1 : data_at]]
    if left_out:
        units = zip_longest(*(row for _, row in head[header_at + 1 : data_at]), fillvalue="")
        form.units = {name: " ".join(cells) for name, cells in zip(columns, units, strict=False) if name}
        many = len(left_out) > 1
        form.notes.append(f"lines {left_out[0]} to {left_out[-1]} left out" if many else f"line {left_out[0]} left out")
    if columns and columns[0] is None and not names[0].strip() and any(row[0].strip() for _, row in head[data_at:]):
        form.notes.append("column 1, which has no name, left out")
    evidence = _gather_evidence(text, form, skipped, columns)
    _add_columns(form, columns, evidence, _quoted_codes(text, separator, len(names), evidence), options, source)
    data = [row for row in head[data_at:] if _width(row.cells) and not is_comment(row.cells)]
    named = [column for column in form.columns if column is not None]
    if len(named) == 1 and named[0].kind is ColumnKind.TEXT and options.separator is None and not options.text:
        _refuse_collapsed(data, source)
    misfits = sum(not _width(row) <= len(columns) <= len(row) for _, row in data[:20])
    if misfits > 10 and options.names_in_line is None:
        raise ReadingsError(
            f"{source}: no names: line {names_line} looks like them, but most lines below it have another number of "
            f"fields. Add a line with the columns' names, or say that these are names: --names-in-line {names_line}"
        )
    return form


def is_comment(row: list[str]) -> bool:
    """Return whether a row starts with `#`, other than as in the identifier `#12`."""
    return bool(row) and row[0].startswith("#") and not (len(row) > 1 and row[0][1:2].isdecimal())


def _refuse_collapsed(data: list[Row], source: str) -> None:
    """Refuse a table of one column if many of its cells are rows of values, whose separator was not detected."""
    for separator, name in SEPARATORS.items():
        split = [(line, text.split(separator)) for line, row in data if separator in (text := ",".join(row).strip())]
        values = {line: sum(map(_is_value, cells)) for line, cells in split}
        rows = [line for line in values if values[line] > (separator == " ")]  # an address has a number too
        if len(rows) > len(data) / 4 or sum(count > 3 for count in values.values()) > 3:
            raise ReadingsError(
                f"{source}:{rows[0]}: the file seems to have one column, but its cells contain {name} and numbers. The "
                "rows may differ in length, or be quoted as a whole. Specify --separator and --names-in-line"
            )


def _usual_width(rows: list[list[str]], width_of: Callable[[list[str]], int]) -> int:
    """Return the width of the table among a file's first rows, of which most may be comments or notes above it."""
    widths = [width_of(row) for row in [row for row in rows if not is_comment(row)] or rows if _width(row)]
    counts = Counter(widths)
    usual = max(counts, key=lambda width: (counts[width], width), default=0)
    is_below_notes = widths[-3:] == widths[-1:] * 3 and widths and max(usual, widths[0]) < widths[-1]
    return widths[-1] if is_below_notes else usual


def _detect_separator(text: str, options: TableOptions) -> tuple[str, str, int]:
    """Detect the separator, and return (remaining text, separator, number of lines skipped).

    A first line such as `sep=;`, which spreadsheets write, sets the separator and is skipped.
    """
    declared = re.match(r"\ufeff?\"?sep=(.)\"?[,;\t]*(?:\r\n|\r|\n)", text, re.IGNORECASE)
    if declared is not None:
        return text[declared.end() :], options.separator or declared[1], 1
    if options.separator is not None:
        return text, options.separator, 0
    shares: dict[str, float] = {}  # by separator that gives several columns: the share of rows of the usual width
    first_rows: dict[str, list[str]] = {}  # the first of those rows
    for separator in SEPARATORS:
        rows = [row for _, row in _first_rows(text, separator, HEAD_ROWS) if _width(row)]
        rows = [row for row in rows if not is_comment(row)] or rows
        if separator == " ":
            if not shares:
                return text, " " if _is_aligned(rows) else ",", 0
        elif (width := _usual_width(rows, len)) > 1:
            shares[separator] = sum(len(row) == width for row in rows) / len(rows)
            first_rows[separator] = next(row for row in rows if len(row) == width)
    best = max(shares, key=lambda separator: shares[separator])
    # With decimal commas, the comma also gives rows of equal width. Another separator wins if it fits about as well and
    # occurs in the first of those rows.
    if best == ",":
        for other, share in shares.items():
            if other != "," and share >= 0.9 * shares[","] and other in ",".join(first_rows[","]):
                return text, other, 0
    return text, best, 0


def _is_aligned(rows: list[list[str]]) -> bool:
    """Return whether spaces separate columns. Prose contains spaces too, so a column must be numeric."""
    width = _usual_width(rows, _width)
    table = [row for row in rows if _width(row) == width]
    if width < 2 or len(table) <= 0.9 * (len(rows) - rows.index(table[0])):
        return False
    columns = list(zip(*table[len(table) // 2 :], strict=False))[:width]
    if width == 2 and not all(re.search(r"\d", cell) for column in columns for cell in column):  # such as `room 1`
        return False
    numeric = sum(all(shape_of(cell) in NUMBERS for cell in column) for column in columns)
    # Without names above or a time of day, it may be `12 Main St`.
    return numeric >= (1 if _is_header(table[0], width) or CLOCK.fullmatch(table[-1][1]) else 2)


def _name_clock(rows: list[list[str]]) -> None:
    """Add a name to a header that has only one for `2026-03-13 08:00`, which spaces split into two fields."""
    first = next((row for row in rows if not is_comment(row) and _is_value(row[0]) and row[1:]), [])
    above = rows[: rows.index(first)] if first and CLOCK.fullmatch(first[1]) else []
    if all(_width(row) != _width(first) or is_comment(row) for row in above):
        for names in (row for row in above if _width(row) + 1 == _width(first) and is_time_name(row[0])):
            names[:1] = ["date", names[0]] if names[0].lower() == "time" else [names[0], "time"]


def _width(row: list[str]) -> int:
    """Return the number of fields in a row, ignoring trailing empty ones."""
    width = len(row)
    while width and not row[width - 1].strip():
        width -= 1
    return width


def _first_rows(text: str, separator: str, most: int, line: int = 0) -> list[Row]:
    """Return about the first `most` non-empty rows. `line` is the number of lines before `text`."""
    found: list[Row] = []
    for rows, lines, *_ in read_rows(blocks_of(text), separator, line):
        found += [Row(at, row) for at, row in zip(lines, rows, strict=True) if row]
        if sum(not is_comment(row) for _, row in found) >= most or len(found) >= 25 * most:
            break
    return found


def _find_header(head: list[Row], separator: str, options: TableOptions, source: str) -> tuple[int, int]:
    """Return the indexes of the header row and of the first data row among the file's first rows (`head`)."""
    if options.names_in_line is not None:
        for index, (line, _) in enumerate(head):
            if line == options.names_in_line:
                return index, index + 1 + _count_unit_rows(head, index)
        raise ReadingsError(f"{source}: no names in line {options.names_in_line}, which is empty or is not there")
    before_data = _LOGGERS.get(head[0].cells[0].strip(), 0)  # by the file's first cell
    if len(head) >= before_data > 0:
        return 1, before_data
    usual = _usual_width([row for _, row in head], _width)
    if not usual:
        raise ReadingsError(f"{source}: empty; the first row of a CSV file names the attributes")
    # Titles and notes are narrower than the table, so only rows of the usual width can be the header or data.
    for _, row in head:
        if row[0] == "#" and _width(row) == usual + 1 and separator == " ":  # a header such as `# year month`
            row[:2] = ["#" + row[1]]
    full = [index for index, (_, row) in enumerate(head) if _width(row) >= usual or len(row) == usual]
    numeric, digits = _numeric_columns(head, full), _numeric_columns(head, full, r".*\d.*")
    first_data = next((index for index in full if _is_data(head[index].cells, numeric, digits)), len(head))
    above = [index for index in full if index < first_data]
    if not above and first_data < len(head):
        index = _fallback_header(head, first_data, source)
        return index, index + 1
    # Several full rows may precede the data. The first that names every column is preferred, and a row that starts with
    # `#` is taken only if no other row looks like a header.
    fully_named = [index for index in above if _is_header(head[index].cells, usual)]
    uncommented = [index for index in above if not head[index].cells[0].startswith("#")]
    one_unnamed = [index for index in uncommented if _is_header(head[index].cells, usual - 1)]
    preferred = [index for index in uncommented if index in fully_named]
    # Among comments, the header is the last one, unless that has the units of the one before.
    commented = sorted(fully_named[:-3:-1], key=lambda index: sum(map(_is_unit, head[index].cells)))
    index = next(iter(preferred or one_unnamed or commented or above), 0)
    if (
        index not in fully_named
        and len(head) > index + 1
        and all(is_comment(row) for _, row in head[index : index + 2])
    ):
        raise ReadingsError(
            f"{source}: no names: it has only comments above its data. Add a line with the columns' names"
        )
    return index, index + 1 + _count_unit_rows(head, index)


def _header_of_readings(head: list[Row], header_at: int) -> int | None:
    """Return the index of a later header with a column of times, if the first table only describes the logger."""
    if any(map(is_time_name, head[header_at].cells)):
        return None
    for index, ((_, row), (_, below)) in enumerate(pairwise(head)):
        if index > header_at and _width(row) > 1 and not any(re.match(r"\s*[+-]?\d", cell) for cell in row):
            pairs = zip(row, below, strict=False)
            if any(is_time_name(name) and re.fullmatch(rf"{DATE_OR_CLOCK}|\d{{4,}}", cell) for name, cell in pairs):
                return index
    return None


def _numeric_columns(head: list[Row], full: list[int], pattern: str | None = None) -> set[int]:
    """Return the indexes of the columns that are mostly numeric.

    Only the last third of the rows is examined, to avoid titles and headers. If `pattern` is given, count cells that
    match it instead of numbers.
    """
    later = [head[index].cells for index in full[-((len(full) + 2) // 3) :]]
    columns = set()
    for column in range(max(map(len, later), default=0)):
        cells = [row[column] for row in later if column < len(row) and row[column].strip()]
        fits = _is_number if pattern is None else re.compile(pattern, re.DOTALL).fullmatch
        fitting = sum(map(bool, map(fits, cells)))
        if fitting > 0.7 * len(cells):
            columns.add(column)
    return columns


def _is_number(cell: str) -> bool:
    return shape_of(cell) in (*NUMBERS, "padded", "huge")


def _is_value(cell: str) -> bool:
    return _is_number(cell) or re.fullmatch(r"\s*\d+(?:[-/.]\d+){2}\s*", cell) is not None


def _is_data(row: list[str], numeric: set[int], digits: set[int]) -> bool:
    """Return whether a row looks like data rather than a title or header.

    Its cells in the `numeric` columns must be numbers or blank, with at least one number. `digits` are the columns that
    usually contain digits, such as dates and codes. A row with only words in those is not data.
    """
    cells = {column: cell.strip() for column, cell in enumerate(row)}
    cells = {column: cell for column, cell in cells.items() if cell and cell.lower() not in MISSING}
    numeric_cells = [cell for column, cell in cells.items() if column in numeric]
    digit_cells = [cell for column, cell in cells.items() if column in digits - numeric]
    has_only_words = bool(digit_cells) and not any(re.search(r"\d", cell) for cell in digit_cells)
    return bool(numeric_cells) and all(map(_is_number, numeric_cells)) and not has_only_words


def _is_header(row: list[str], usual: int) -> bool:
    """Return whether a row could be the header: it has at least `usual` non-empty cells, and no numbers."""
    return sum(bool(cell.strip()) for cell in row) >= usual and not any(map(_is_number, row))


def _fallback_header(head: list[Row], first: int, source: str) -> int:
    """Return the index of the header row in a file that has no obvious header.

    Used when no full-width row precedes the data. Raises ReadingsError if no header is found. The apparent data row is
    itself the header if it mixes words with years or small numbers: `station,2025,2026`.
    """
    line, row = head[first]
    numbers = [cell.strip() for cell in row if _is_number(cell)]
    if first == 0:
        if len(numbers) < _width(row) and all(re.fullmatch(r"(?:19|20)\d\d|\d{1,2}", cell) for cell in numbers):
            return first
        raise ReadingsError(
            f"{source}: no names: line {line} holds data, as {numbers[0]!r}. Put a line with the columns' names first, "
            f"or say that these are names: --names-in-line {line}"
        )
    above, names = head[first - 1]
    first_cells = [row[0].strip() for _, row in head[first:] if row[0].strip()]
    if len(names) == len(row) - 1 and first_cells == [str(number) for number in range(1, len(first_cells) + 1)]:
        head[first - 1] = Row(above, ["", *names])  # R writes row numbers in a column without a header
        return first - 1
    raise ReadingsError(
        f"{source}: line {above} has {_width(names)} names, and line {line} has {len(row)} fields. Decimal "
        "commas in a file with commas between fields need quotes; --names-in-line says where other names are"
    )


def _count_unit_rows(head: list[Row], index: int) -> int:
    """Return the number of rows below the header that contain units or aggregation labels instead of data."""
    names = head[index].cells
    below = [row for _, row in head[index + 1 :]]
    numeric = _numeric_columns(head[index:], list(range(len(below) + 1)))
    dated = _numeric_columns(head[index:], list(range(len(below) + 1)), DATE_OR_CLOCK)
    count = 0
    for row in below[:3]:
        cells = [row[column].strip() for column in numeric if column < len(row)]
        if not cells or not any(cells) or any(map(_is_number, cells)) or len(row) > len(names):
            break
        missing = all(cell.lower() in MISSING for cell in cells if cell)
        # Units of any spelling are recognised where a reading would have its date.
        is_undated = bool(dated) and not any(re.search(r"\d", row[column]) for column in dated if column < len(row))
        if missing or not (is_comment(row) or is_undated or all(not cell or _is_unit(cell) for cell in cells)):
            break
        count += 1
    return count


def _is_unit(cell: str) -> bool:
    plain = cell.strip("[]()").lower()
    return plain in _UNITS or plain in MISSING or _SIGNED.fullmatch(plain) is not None


def _column_names(names: list[str], data: list[Row], options: TableOptions, source: str) -> list[str | None]:
    """Validate and return the column names, with None for an unnamed column that is empty or a row index."""
    if len(names) > COLUMNS_MAX:
        raise ReadingsError(f"{source}: {len(names)} columns, the limit is {COLUMNS_MAX}")
    columns: list[str | None] = []
    places: dict[str, int] = {}
    for index, raw in enumerate(names):
        # A spreadsheet's header cell can have several lines.
        name = " ".join(raw.split()) if "\n" in raw or "\r" in raw else raw.strip()
        # Some programs write the header as a comment.
        if not index and name.startswith("#"):
            name = name.lstrip("# ") or name
        if not name:
            cells = [row[index].strip() for _, row in data if index < len(row)]
            is_index = not index and cells and all(cell.isdecimal() for cell in cells)  # a data frame's index column
            if not index and not is_index and any(cells) and all(map(looks_like_time, filter(None, cells))):
                columns.append("index" if "time" in map(str.strip, names) else "time")  # a data frame's time index
                continue
            # An unnamed column is dropped only if that loses no data, as after a trailing separator.
            if (any(cells) and not is_index) or (not data and index < _width(names)):
                raise ReadingsError(f"{source}: column {index + 1} has no name in the first row")
            columns.append(None)
            continue
        if name in places:
            raise ReadingsError(
                f"{source}: two columns are called {name!r}, {places[name] + 1} and {index + 1}; rename one of them"
            )
        places[name] = index
        columns.append(name)
    while columns and columns[-1] is None:  # the rows need not repeat the header's trailing separator
        columns.pop()
    for name in options.text:
        if name not in columns:
            raise ReadingsError(f"{source}: no column is called {name!r}; there are {', '.join(filter(None, columns))}")
    return columns


def _gather_evidence(text: str, form: TableForm, skipped: int, columns: list[str | None]) -> list[Evidence]:
    """Count the lexical forms in each column of the data rows. `skipped` is the number of lines before `text`."""
    width, after = len(columns), form.data_line
    evidence = [Evidence(width) for _ in columns]
    names = [name or "" for name in columns]
    for rows, lines, *_, is_summary in form.batches(blocks_of(text), skipped):
        if not rows or is_summary:
            continue
        # A batch of full data rows is used as it is. Blank lines need only a cheap filter. Any other batch is checked
        # row by row, which leaves out the header, its repetitions, and rows of the wrong width.
        widths = set(map(len, rows))
        if widths == {0, width} and lines[0] > after:
            full = [(line, row) for line, row in zip(lines, rows, strict=True) if row]
            lines, rows = [line for line, _ in full], [row for _, row in full]
        elif lines[0] <= after or widths != {width}:
            fitting = [
                (line, row[:width])
                for line, row in zip(lines, rows, strict=True)
                if line > after and _width(row) <= width <= len(row) and [cell.strip() for cell in row[:width]] != names
            ]
            lines, rows = [line for line, _ in fitting], [row for _, row in fitting]
        for seen, cells in zip(evidence, zip(*rows, strict=True), strict=False):
            seen.add(cells, lines)
    return evidence


def _quoted_codes(text: str, separator: str, width: int, evidence: list[Evidence]) -> set[int]:
    """Return the columns of quoted integers. They are read as text, but only if another numeric column is unquoted."""
    lines = list(islice(lines_of(text[:BLOCK_BYTES]), 1, HEAD_ROWS))
    if not any('"' in line for line in lines):
        return set()
    parsed = csv.reader(lines, delimiter=separator, quoting=csv.QUOTE_NONE)
    rows = [row[: len(evidence)] for row in parsed if len(row) in (width, len(evidence))]
    bare, quoted = set(), set()
    for index, cells in enumerate(zip(*rows, strict=True)):
        marked = {cell.strip().startswith('"') for cell in cells if cell.strip()}
        if marked == {True} and evidence[index].count("whole") and not evidence[index].count(*POINT, *COMMA, *EITHER):
            quoted.add(index)
        elif marked == {False} and kind_of(evidence[index]) is ColumnKind.NUMBER:
            bare.add(index)
    return quoted if bare else set()


def _add_columns(
    form: TableForm,
    names: list[str | None],
    evidence: list[Evidence],
    codes: set[int],
    options: TableOptions,
    source: str,
) -> None:
    """Choose each column's type and decimal mark, and add it to `form`. The columns in `codes` are read as text."""
    marks = [
        "".join(mark for mark, shapes in ((".", POINT), (",", COMMA)) if column.count(*shapes)) for column in evidence
    ]
    # In a time that is spread over columns, a month or an hour such as `03` is a number and no code.
    parts = [name for name in names if name and is_time_name(name, ANY_NAME)]
    padded = set()
    for name, column in zip(names, evidence, strict=True):
        if len(parts) > 1 and name in parts and len(column.examples.get("padded", (0, ""))[1]) == 2:
            column.counts["whole"] = column.count("whole") + column.counts.pop("padded")
            padded.add(name)
    kinds = [
        ColumnKind.TEXT if name in options.text or index in codes else kind_of(column)
        for index, (name, column) in enumerate(zip(names, evidence, strict=True))
    ]
    file_marks = {mark for kind, used in zip(kinds, marks, strict=True) if kind is ColumnKind.NUMBER for mark in used}
    as_text = []
    for name, column, own_marks, kind in zip(names, evidence, marks, kinds, strict=True):
        if name is None:
            form.columns.append(None)
            continue
        decimal = "."
        if kind is ColumnKind.NUMBER:
            decimal = _decimal_mark(name, column, own_marks, file_marks, form.separator, options, source)
        elif name not in options.text and column.count(*NUMBERS, "measured"):
            as_text.append(name)
        form.columns.append(Column(name, kind, decimal, len(names), is_padded=name in padded))
    if as_text:
        shown = as_text if len(as_text) < 5 else [*as_text[:3], f"{len(as_text) - 3} more columns"]
        form.notes.append(f"{', '.join(shown)} as text")


def _decimal_mark(
    name: str, evidence: Evidence, own: str, file_marks: set[str], separator: str, options: TableOptions, source: str
) -> str:
    """Determine a numeric column's decimal mark.

    Args:
        own: The decimal marks in this column's unambiguous cells.
        file_marks: The decimal marks in the unambiguous cells of all columns.
        separator: The file's separator. The countries that write decimal commas use `;`.

    Raises:
        ReadingsError: The column is ambiguous, or an option for several files contradicts this file.
    """
    # A cell such as `1,234` or `1.234` is in doubt, because its mark may separate decimals or thousands. The column's
    # own cells decide first, then the option, and then the rest of the file.
    doubts = [shape for shape in ("comma_or_thousands", "point_or_thousands") if shape in evidence.counts]
    if len(own) == 1 or (own and not doubts):
        return own
    if options.decimal is not None and not options.is_shared:
        return options.decimal
    implied = None if own else _implied_mark(doubts, "whole" in evidence.counts, file_marks, separator == ";")
    if not doubts:  # the sample has only integers, so the mark is for the cells after it
        if file_marks and implied:
            return implied
        if options.decimal == separator == ",":
            return ".,"  # the option settles `"1,234"`, but must not change `1.234` in a comma-separated file
        return options.decimal or "."
    line, cell = evidence.examples[doubts[0]]
    mark = "," if "," in cell else "."
    other_mark = "." if mark == "," else ","
    meanings = {mark: cell.replace(mark, "."), other_mark: cell.replace(mark, "")}  # by decimal mark
    if implied and options.decimal and implied != options.decimal:
        raise ReadingsError(
            f"{source}:{line}: {name} is {cell!r}, which is {meanings[implied]} by the form of this file, but "
            f"{meanings[options.decimal]} with --decimal {options.decimal}. The option applies to every file, so read "
            "this file with a command of its own"
        )
    if decimal := implied or options.decimal:
        return decimal
    raise ReadingsError(
        f"{source}:{line}: {name} is {cell!r}, which may be {meanings[mark]} or {meanings[other_mark]}, and nothing "
        f"else in the file decides. Specify the decimal mark: --decimal {mark} for {meanings[mark]}, "
        f"--decimal {other_mark} for {meanings[other_mark]}"
    )


def _implied_mark(doubts: Sequence[str], has_integers: bool, file_marks: set[str], semicolons: bool) -> str | None:
    """Return the decimal mark that a file implies for a column whose own cells do not show it, or None."""
    if len(doubts) > 1 or len(file_marks) > 1:
        return None
    if not file_marks:  # `1.234` is a decimal, unless semicolons suggest decimal commas
        return None if semicolons or doubts == ["comma_or_thousands"] else "."
    if file_marks == {"."}:
        return "."
    # In a file with decimal commas, `1.234` next to `980` means 1234, but `1,234` next to `980` is ambiguous.
    return "," if not doubts or has_integers == (doubts == ["point_or_thousands"]) else None
