"""Reads publications from JSON Lines, plain or gzipped. Invalid lines are reported and skipped.

A line gives the attributes that it would give as an MQTT payload: nested objects and lists get dotted
names, and a line that is a list of objects or a SenML pack has several readings.
"""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NoReturn

from cluster.payloads.decoded import TooLargeError
from cluster.payloads.flattening import flattened, named_values
from cluster.payloads.splitting import is_batch, parts_of
from cluster.readings.contents import LINE_BYTES_MAX, Contents, TextSource, lines_of
from cluster.readings.required import Required
from cluster.readings.source import DAMAGED, Publication, ReadingsError, ReadingsReport
from cluster.readings.values import ValueRefused, flatten


class JsonLinesFile(TextSource):
    """A source that reads one JSON object per line.

    Raises:
        ReadingsError: The JSON is pretty-printed, or is not in `encoding`, which is UTF-8 by default.
    """

    def __init__(self, path: str | Path, encoding: str | None = None) -> None:
        self._contents = Contents(path, encoding)
        self.report = ReadingsReport()
        self.fraction = 0.0
        self.required = Required()
        begin = self._contents.first_part()[:LINE_BYTES_MAX].lstrip()
        is_open_list = re.match(r"\[\s*(?:\{|$)", begin) and not begin.partition("\n")[0].rstrip().endswith("]")
        if is_open_list or re.match(r"\{\s*[\r\n]", begin):
            query = ".[]" if begin.startswith("[") else "."
            raise ReadingsError(
                f"{path}: JSON, but not one object a line: jq -c '{query}' {path} writes it in that way"
            )

    def __iter__(self) -> Iterator[Publication]:
        report = self.report = ReadingsReport()
        self.fraction = 0.0
        name = self._contents.name
        number = 0
        with self._contents.blocks() as blocks:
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
                        skipped: list[str] = []
                        try:
                            publications = self._valid_readings(line, skipped)
                        except ValueRefused as error:
                            report.values += 1
                            report.trouble(name, number, str(error), unused_row=True)
                            continue
                        for text in skipped:
                            report.note("skipped", name, number, text)
                        for publication in publications:
                            report.values += 1
                            report.valid += 1
                            report.published += 1
                            yield publication
            except DAMAGED as error:
                report.record_damage(name, f"damaged, what follows line {number} is lost: {error}")
        self.fraction = 1.0

    def _valid_readings(self, line: str, skipped: list[str]) -> list[Publication]:
        readings = readings_in_line(line, skipped)
        for fault in filter(None, map(self.required.fault, readings)):
            raise ValueRefused(fault)
        return readings


def readings_in_line(line: str, skipped: list[str]) -> list[Publication]:
    """Parse one line of JSON into its readings. Raises ValueRefused with the reason if it is invalid.

    Args:
        skipped: Receives a description for each reading that has lost values.
    """
    document = _parsed(line)
    if type(document) is not list:
        return [_reading(document, skipped)]
    try:
        (parts,) = parts_of(document, ())
    except TooLargeError as error:
        raise ValueRefused(f"the line {error}; jq -c '.[]' writes each on a line of its own") from None
    if not is_batch(document, ()) and document and type(document[0]) is dict:  # each element names one value
        return [_reading(dict(named_values(document)), skipped)]
    if parts.skipped:
        skipped.append("a SenML pack has records that are not objects")
    return [_reading(one, skipped) for one in parts.readings or [None]]


def _reading(document: Any, skipped: list[str]) -> Publication:
    if not isinstance(document, dict):
        raise ValueRefused("not a JSON object")
    lists: list[str] = []
    reading = flatten(document, lists)
    if lists:
        collector = flattened(document)
        skipped += (f"values are left out: {name} is {reason}" for name, reason in collector.skips[:1])
        reading = collector.found
    if not reading:
        raise ValueRefused("no attributes")
    return reading


def _parsed(line: str) -> Any:
    try:
        return json.loads(line, parse_constant=_refuse_constant)
    except ValueRefused:
        raise
    except json.JSONDecodeError as error:
        raise ValueRefused(f"not JSON: {error.msg} at character {error.pos + 1}") from error
    except (ValueError, RecursionError) as error:  # too many digits for int(), or nesting too deep
        raise ValueRefused(f"not usable: {error}") from error


def _refuse_constant(name: str) -> NoReturn:
    raise ValueRefused(f"{name} is not a finite number")
