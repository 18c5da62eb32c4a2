"""Reads publications from JSON Lines, plain or gzipped. Invalid lines are reported and skipped.

Nested objects are flattened into dotted names. Lists are omitted, with a note in the report.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NoReturn

from cluster.readings.contents import LINE_BYTES_MAX, Contents, encoding_of, lines_of
from cluster.readings.source import DAMAGED, Publication, ReadingsError, ReadingsReport
from cluster.readings.values import ValueRefused, flatten


class JsonLinesFile:
    """A source that reads one JSON object per line. Raises ReadingsError for a JSON array or pretty-printed JSON."""

    def __init__(self, path: str | Path) -> None:
        self._contents = Contents(path)
        self.report = ReadingsReport()
        self.fraction = 0.0
        first = self._contents.first_part()
        self._encoding = encoding_of(first)
        begin = first[:4096].decode(self._encoding, "replace").lstrip()
        if re.match(r"\[\s*(?:\{|$)|\{\s*[\r\n]", begin):
            query = ".[]" if begin.startswith("[") else "."
            raise ReadingsError(
                f"{path}: JSON, but not one object a line: jq -c '{query}' {path} writes it in that way"
            )

    @property
    def once(self) -> bool:
        """Whether the source is a pipe, which can be read only once."""
        return self._contents.pipe

    def __iter__(self) -> Iterator[Publication]:
        report = self.report = ReadingsReport()
        self.fraction = 0.0
        name = self._contents.name
        number = 0
        with self._contents.blocks(self._encoding) as blocks:
            try:
                for block in blocks:
                    self.fraction = blocks.fraction
                    for line in lines_of(block):
                        number += 1
                        if line.isspace():
                            if number in blocks.too_long:
                                report.rows += 1
                                reason = f"longer than {LINE_BYTES_MAX} bytes"
                                report.trouble(name, number, reason, unused_row=True)
                            continue
                        report.rows += 1
                        report.values += 1
                        lists: list[str] = []
                        try:
                            publication = parse_json_line(line, lists)
                        except ValueRefused as error:
                            report.trouble(name, number, str(error), unused_row=True)
                            continue
                        for attribute in lists:
                            report.note("lists", name, number, f"lists are left out, as {attribute} here")
                        report.valid += 1
                        report.published += 1
                        yield publication
            except DAMAGED as error:
                report.trouble(name, 0, f"damaged, what follows line {number} is lost: {error}")
        self.fraction = 1.0


def parse_json_line(line: bytes | str, lists: list[str] | None = None) -> Publication:
    """Parse one line of JSON into a publication. Raises ValueRefused with the reason if it is invalid.

    Args:
        lists: Receives the names of list attributes, which are omitted. If None, a list is an error.
    """
    try:
        value = json.loads(line, parse_constant=_refuse_constant)
    except ValueRefused:
        raise
    except UnicodeDecodeError as error:
        raise ValueRefused("not UTF-8") from error
    except json.JSONDecodeError as error:
        raise ValueRefused(f"not JSON: {error.msg} at character {error.pos + 1}") from error
    except (ValueError, RecursionError) as error:  # too many digits for int(), or nesting too deep
        raise ValueRefused(f"not usable: {error}") from error
    if not isinstance(value, dict):
        raise ValueRefused("not a JSON object")
    flat = flatten(value, lists)
    if not flat:
        raise ValueRefused(f"no attributes but lists: {', '.join(lists[:3])}" if lists else "no attributes")
    return flat


def _refuse_constant(name: str) -> NoReturn:
    raise ValueRefused(f"{name} is not a finite number")
