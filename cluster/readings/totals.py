"""Separates the rows that summarise a table, such as `Total` or `Average`, from its readings.

A row is a *candidate* if its first non-empty cell is such a label, and it has numbers but no date. A station or a
category can be called "Total" too, so the label alone does not decide. A candidate is a summary if

    no reading follows it, and the same label has not occurred among the readings; or
    its label is in a column of numbers or dates, or is "Subtotal".

In a column of dates, a longer label such as "Total March" counts too, and the row needs no numbers.

Candidates are therefore held back until the next reading or the end of the file.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from cluster.readings.rows import RowBatch

HELD_MAX: Final = 64
"""Maximum number of consecutive summary rows. A longer run is taken to be readings."""

_LABEL = re.compile(
    r"""^[ *=]*(?:
        (?P<part> sub-?[ ]?totale?s? | sous-total | zwischensumme | teilergebnis )
      | (?P<name> min\.? | max\.? | m[ií]nim(?:um|o) | m[aá]xim(?:um|o) | count | media )
      | (?:grand[ ]|overall[ ]|gran[ ])? (?:total(?:e|es|s)? | totaal | totalt | sum | suma | summe | somme | somma
          | gesamt(?:summe|ergebnis)? | insgesamt | average | avg\.? | mean | median | promedio | moyenne | mittelwert
          | durchschnitt | razem | итого | 合計 | 合计 | 总计) (?:[ ](?:general|général|result))?
      | (?P<phrase> (?:[a-z]{1,12}[ ])? (?:totals?|sum|average) (?:[ :].{1,40})? )
    )[ *:]*(?:\([^()\n]{0,30}\):?[ ]*)?$""",
    re.VERBOSE | re.IGNORECASE | re.MULTILINE,
)
"""Matches the label of a summary row, such as `Total`.

The group `name` matches labels that are also common names, such as `Max`. `phrase` matches longer labels, and `part`
subtotals.
"""
_DATE = re.compile(
    r"\d{4}-\d\d-\d\d|\d\d?/\d\d?/\d\d|\d\d?\.\d\d?\.\d{4}|\d\d?[ -][A-Za-z]{3}[ -]\d{4}|^1\d{9}(?:\d{3})?$"
)
_AMOUNT = re.compile(r"\s*(?:[+-]?[$€£]? ?[.,]?\d|=)")
_WORD = re.compile(r"[^\W\d]{2}")


def without_totals(batches: Iterable[RowBatch], after_line: int) -> Iterator[RowBatch]:
    """Yield the rows, with summary rows split off into separate batches marked `is_summary`.

    Args:
        after_line: The last line before the data. Rows up to it are never summaries.
    """
    classifier = _Classifier(after_line)
    for batch in batches:
        yield from classifier.classify(batch)
    yield from classifier.decide(is_end=True)


def label_of(row: list[str]) -> str:
    """Return a row's first non-empty cell."""
    return next(filter(str.strip, row), "").strip()


def may_have_labels(first_cells: Sequence[str]) -> bool:
    """Return whether any row that begins with one of these cells could be a summary."""
    return not all(map(str.strip, first_cells)) or _LABEL.search("\n".join(map(str.strip, first_cells))) is not None


class _Classifier:
    def __init__(self, after_line: int) -> None:
        self._after_line = after_line
        self._last_reading: list[str] = []
        self._undecided: list[tuple[int, list[str]]] = []  # (line number, row) of the candidates and footnotes
        self._reading_labels: set[str] = set()
        """The labels that look like a summary's, such as `Max`, but were found on data rows."""

    def classify(self, batch: RowBatch) -> Iterator[RowBatch]:
        rows, lines = batch.rows, batch.lines
        # One search over all first cells lets the usual batch, which has no label, skip the loop.
        starts = "\n".join([row[0] or label_of(row) for row in rows if row])
        begin = 0  # the first row that is neither yielded nor undecided
        for at, row in enumerate(rows) if self._undecided or _LABEL.search(starts) else ():
            if lines[at] <= self._after_line or not (filled := sum(map(bool, map(str.strip, row)))):
                continue
            # A line of text below a candidate, such as the source of the data, is no reading, and is held with it.
            is_footnote = filled == 1 and len(row) != 1 and bool(self._undecided) and not _AMOUNT.match(label_of(row))
            if len(self._undecided) < HELD_MAX and (is_footnote or self._is_candidate(row)):
                yield RowBatch(rows[begin:at], lines[begin:at])
                self._undecided.append((lines[at], row))
                begin = at + 1
            elif filled > 1 or len(row) > 1:
                # A reading follows, so the held rows were not the end of the table.
                yield from self.decide(is_end=False)
                self._last_reading = row
        if not self._undecided and rows and lines[-1] > self._after_line:
            self._last_reading = next((row for row in reversed(rows) if any(row)), self._last_reading)
        yield batch._replace(rows=rows[begin:], lines=lines[begin:]) if begin else batch

    def _is_candidate(self, row: list[str]) -> bool:
        label = label_of(row)
        if not self._last_reading or not (found := _LABEL.fullmatch(label)) or label.lower() in self._reading_labels:
            return False
        if any(_DATE.search(cell.strip()) for cell in row):
            return False
        return bool(_DATE.search(self._above_label(row)) or (not found["phrase"] and any(map(_AMOUNT.match, row))))

    def decide(self, *, is_end: bool) -> Iterator[RowBatch]:
        undecided, self._undecided = self._undecided, []
        labels = [_LABEL.fullmatch(label_of(row)) for _, row in undecided]
        # A single last row with a label such as `Max` may be a reading, so its position alone does not decide.
        is_footer = is_end and (len(undecided) > 1 or any(label and not label["name"] for label in labels))
        for (line, row), label in zip(undecided, labels, strict=True):
            is_summary = is_footer or (label is not None and bool(label["part"] or self._is_out_of_place(row)))
            if label is not None and not is_summary:
                self._reading_labels.add(label[0].lower())
            yield RowBatch([row], [line], is_summary=is_summary)

    def _is_out_of_place(self, row: list[str]) -> bool:
        """Return whether the row's label is in a column where the latest data row has a number or a date."""
        above = self._above_label(row)
        return bool(_DATE.search(above) or (_AMOUNT.match(above) and not _WORD.search(above)))

    def _above_label(self, row: list[str]) -> str:
        """Return the cell above this row's label, taken from the most recent data row."""
        column = next(column for column, cell in enumerate(row) if cell.strip())
        return self._last_reading[column].strip() if column < len(self._last_reading) else ""
