"""Sources of publications: readers for CSV, JSON Lines, Parquet and Madrid's files, and a data generator.

Iterating a source yields one flat dict of attributes per publication, ready for `client.publish`. Each iteration starts
from the beginning with a new report, but a pipe can be read only once. Only Parquet and the batches of columns, for
imports, need pyarrow. See docs/reference/input-files.md.

    source         the source interface and its report
    values         validates and flattens attribute values
    required       the attributes without which a reading is invalid
    formats        lists the files in paths, and opens each with the right reader
    contents       decompresses and decodes a file or pipe
    json_lines     reads JSON Lines
    tabular        reads CSV
    table_form     detects a CSV file's separator, header and decimal mark
    cells          infers column types and parses cells
    rows           splits CSV text into rows
    totals         finds the summary rows of a CSV file
    batches        holds readings as Arrow columns
    csv_batches    reads CSV as such batches
    parquet        reads Parquet
    formulas       escapes text that is written to a CSV file
    devices        reads the table of fixed sensors
    madrid         reads Madrid's air-quality files
    generator      generates synthetic air-quality readings
    time_columns   finds and parses the columns with a file's timestamps
    hour_numbers   reads the numbered hours of the days on which the clocks change
    times          detects the format and range of a file's timestamps
    dated          gives a file's readings their time in the attribute `time`
    dated_batches  does the same for batches
    ordering       sorts readings by time
    reading        extracts (station, quantity, value, time) from a publication
    envelope       reads one publication from JSON, for `kittiwake why`
    key_template   fills in the template of a replacing key
    limits         limit values, and the group to which a reading belongs
"""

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
