"""Sources of publications: files of readings, and readings made up on the spot.

A source is iterated; each item is one publication, a flat map attribute name -> value, ready for `client.publish`.
Iterating again starts from the beginning with a fresh report; a pipe can be gone through once. No source needs more
than the standard library, so that it runs on a client's machine. In the order of reading:

    source.py, values.py    what all sources have in common: the report, and what an attribute may hold
    formats.py              which source a path is
    contents.py             the text of a file or pipe, in whatever encoding
    json_lines.py           one object a line
    tabular.py              tables: table_form.py looks at one and decides, cells.py types columns, rows.py splits rows
    madrid.py, generator.py the city's files, and a city that does not exist
    times.py, ordering.py   when readings were taken, and the oldest first
    reading.py, limits.py   a publication as station, quantity, value and time; the limit values that it is held against
"""

from __future__ import annotations

from cluster.readings.formats import FORMATS, open_readings
from cluster.readings.generator import CityGenerator
from cluster.readings.madrid import MadridYear
from cluster.readings.source import Readings, ReadingsError, ReadingsReport, Trouble
from cluster.readings.table_form import TableOptions
from cluster.readings.tabular import CsvFile, JsonLinesFile

__all__ = [
    "FORMATS",
    "CityGenerator",
    "CsvFile",
    "JsonLinesFile",
    "MadridYear",
    "Readings",
    "ReadingsError",
    "ReadingsReport",
    "TableOptions",
    "Trouble",
    "open_readings",
]
