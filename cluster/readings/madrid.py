"""Reads the city of Madrid's hourly air-quality files.

Every value flagged `V` (valid) becomes one publication, in time order across the folder. Other values are counted, and
each row that yields nothing is reported with its file, line and reason. Units are listed in QUANTITIES.

    {"station": "Pza. de Espana", "station_id": 4, "station_type": "UT", "lat": 40.423853, "lon": -3.712247,
     "altitude": 635, "time": 1483228800, "quantity": "no2", "no2": 45.0}

Files. A folder has `estaciones.csv` (the stations) and one data file per month, recognised by its header and optionally
gzipped. A data row has a station, a magnitude (quantity code), a day, 24 values `H01`..`H24` and their flags
`V01`..`V24`. Files are ordered by their first day, because their Spanish month names do not sort chronologically. One
file at a time (about 1.7 MB) is held in memory, to reorder its rows by time.

Stations. Coordinates are in degrees, minutes and seconds; `O` (oeste) is west. The seconds mark may be `''`, `"` or
`'`. `station_type` is UT (urban traffic), UF (urban background) or S (suburban). `lat` and `lon` are rounded to six
decimals (0.1 m), and `altitude` is in metres.

Time. `time` is the Unix time at which the measured hour ends: `H01` at 01:00, `H24` at midnight. The files name no time
zone, but they follow Madrid's civil time (CET/CEST): the weekday morning peak of NO stays at H09 across the changes in
March and October. The days of those changes also have 24 values. In October, the repeated hour appears once, and `H03`
is two hours after `H02`. In March, `H03` is the hour that the clocks skip. A file may have valid values for it all the
same, as that of March 2017 does. They get the time halfway between `H02` and `H04`, so that they replace neither.
"""

import csv
import io
import itertools
import math
import operator
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from pathlib import Path

from cluster.helpers.files import exists
from cluster.readings.contents import LINE_BYTES_MAX, Contents, lines_of
from cluster.readings.source import (
    DAMAGED,
    Publication,
    ReadingsDecoder,
    ReadingsError,
    ReadingsReport,
    open_binary,
    size_bytes,
)

QUANTITIES: dict[int, tuple[str, str]] = {
    1: ("so2", "µg/m³"),
    6: ("co", "mg/m³"),
    7: ("no", "µg/m³"),
    8: ("no2", "µg/m³"),
    9: ("pm25", "µg/m³"),
    10: ("pm10", "µg/m³"),
    12: ("nox", "µg/m³"),
    14: ("o3", "µg/m³"),
    20: ("toluene", "µg/m³"),
    30: ("benzene", "µg/m³"),
    35: ("ethylbenzene", "µg/m³"),
    42: ("total_hydrocarbons", "mg/m³"),
    43: ("methane", "mg/m³"),
    44: ("non_methane_hydrocarbons", "mg/m³"),
}
"""The attribute name and unit for each pollutant code (MAGNITUD) in Madrid's files."""

KEY_COLUMNS = ("ESTACION", "MAGNITUD", "ANO", "MES", "DIA")
HOUR_COLUMNS = tuple(f"H{hour:02}" for hour in range(1, 25))
FLAG_COLUMNS = tuple(f"V{hour:02}" for hour in range(1, 25))
STATION_COLUMNS = ("NUMERO", "ESTACION", "LONGITUD", "LATITUD", "ALTITUD", "TIPO ESTACION")

_COORDINATE = re.compile(
    r"\s* (\d{1,3}) \s*[º°]\s* (\d{1,2}) \s*['’′´]\s* (\d{1,2}(?:[.,]\d*)?) \s*['’′´\"”″]{1,2}\s* ([NSEOW]) \s*",
    re.VERBOSE,
)
_NUMBER = re.compile(r"[+-]?\d+(?:[.,]\d*)?")
_VALUES_CACHED = 100_000
_UNKNOWN = math.nan  # cache marker for a value that is flagged V but is not a number


@dataclass(frozen=True, slots=True)
class _Columns:
    """The column positions and separator of one of Madrid's data files, taken from its header."""

    separator: str
    count: int
    keys: Callable[[list[str]], tuple[str, ...]]
    hours: Callable[[list[str]], tuple[str, ...]]
    flags: Callable[[list[str]], tuple[str, ...]]

    def split(self, line: str) -> list[str]:
        fields = next(csv.reader([line], delimiter=self.separator)) if '"' in line else line.split(self.separator)
        while len(fields) > self.count and not fields[-1].strip():
            fields.pop()
        return fields


@dataclass(frozen=True, slots=True)
class _File:
    path: Path
    columns: _Columns
    first_day: date
    size: int


_Row = tuple[int, int, int, date, str]  # line number, station, magnitude, day, the line
type _Stations = dict[int, Publication]  # the attributes of each station, by its number
_Series = tuple[Publication, str, list[float | None]]  # shared attributes, quantity, a value for each hour


class MadridYear:
    """A source that reads a folder of Madrid's files, or one data file with the station list in the same folder.

    Raises:
        ReadingsError: There are no stations or no data files, or a file is not in `encoding`, which is UTF-8 by
            default. All other problems go into the report.
    """

    def __init__(self, path: str | Path, encoding: str | None = None) -> None:
        path = Path(path)
        if not exists(path):
            raise ReadingsError(f"{path}: no such file or folder")
        self._folder = path if path.is_dir() else path.parent
        self._encoding = encoding
        self._only = None if path.is_dir() else path
        self.report = ReadingsReport()
        self.fraction = 0.0
        self._prepare(ReadingsReport())

    def __iter__(self) -> Iterator[Publication]:
        report = self.report = ReadingsReport()
        self.fraction = 0.0
        stations, files = self._prepare(report)
        bytes_total = sum(file.size for file in files)
        bytes_before = 0
        seen: set[tuple[int, int, date]] = set()
        numbers: dict[str, float] = {}
        for file in files:
            days = self._rows_by_day(file, stations, seen, report)
            for index, day in enumerate(sorted(days)):
                series = [
                    one for row in days.pop(day) if (one := _series(row, file, stations, numbers, report)) is not None
                ]
                for hour, time in enumerate(hour_ends(day)):
                    for shared, quantity, values in series:
                        value = values[hour]
                        if value is not None:
                            publication = shared.copy()
                            publication["time"] = time
                            publication[quantity] = value
                            report.published += 1
                            yield publication
                self.fraction = (bytes_before + file.size * (index + 1) / (index + 1 + len(days))) / bytes_total
            bytes_before += file.size
        self.fraction = 1.0

    def _prepare(self, report: ReadingsReport) -> tuple[_Stations, list[_File]]:
        stations = self._stations(report)
        files = []
        for path in [self._only] if self._only else _candidates(self._folder, report):
            file = _inspect(path, report, self._encoding)
            if file is not None:
                files.append(file)
        if not files:
            raise ReadingsError(
                f"{self._only or self._folder}: no readings here; a file of readings is .csv or .csv.gz and its header "
                f"names {', '.join(KEY_COLUMNS)}, H01..H24 and V01..V24"
            )
        files.sort(key=lambda file: (file.first_day, file.path.name))
        return stations, files

    def _stations(self, report: ReadingsReport) -> _Stations:
        for path in _csv_files(self._folder):
            if path.name.lower().startswith("estaciones"):
                return read_stations(path, report, self._encoding)
        raise ReadingsError(f"{self._folder}: no estaciones.csv or estaciones.csv.gz, which gives the stations")

    def _rows_by_day(
        self, file: _File, stations: _Stations, seen: set[tuple[int, int, date]], report: ReadingsReport
    ) -> dict[date, list[_Row]]:
        """Group a file's rows by day, in file order. Rows with an invalid or duplicate key are reported and skipped."""
        days: dict[date, list[_Row]] = {}
        name = file.path.name
        for number, line in _lines(file.path, report, self._encoding):
            if number == 1:
                continue
            report.rows += 1
            fields = file.columns.split(line)
            if len(fields) != file.columns.count:
                reason = f"{len(fields)} fields where the header has {file.columns.count}"
                report.trouble(name, number, reason, unused_row=True)
                continue
            report.values += 24
            try:
                station, magnitude, day = _key(file.columns.keys(fields), stations)
            except ValueError as error:
                report.trouble(name, number, str(error), unused_row=True)
                continue
            if (station, magnitude, day) in seen:
                reason = f"station {station}, magnitude {magnitude}, {day} is a duplicate"
                report.trouble(name, number, reason, unused_row=True)
                continue
            seen.add((station, magnitude, day))
            days.setdefault(day, []).append((number, station, magnitude, day, line))
        return days


def _key(fields: tuple[str, ...], stations: _Stations) -> tuple[int, int, date]:
    """Parse a row's (station, pollutant code, day). Raises ValueError with the reason if they are invalid."""
    try:
        station, magnitude, year, month, day = map(int, fields)
    except ValueError:
        raise ValueError(f"not whole numbers: {', '.join(fields)!r} ({', '.join(KEY_COLUMNS)})") from None
    if station not in stations:
        raise ValueError(f"station {station} is not in the list of stations")
    if magnitude not in QUANTITIES:
        raise ValueError(f"magnitude {magnitude} is not known")
    try:
        return station, magnitude, date(year, month, day)
    except ValueError:
        raise ValueError(f"no such day: {year}-{month:02}-{day:02}") from None


def _series(
    row: _Row, file: _File, stations: _Stations, numbers: dict[str, float], report: ReadingsReport
) -> _Series | None:
    """Parse a row's 24 hourly values, with None for invalid ones. Return None if the row has no valid value."""
    number, station, magnitude, day, line = row
    fields = file.columns.split(line)
    values: list[float | None] = []
    valid = 0
    troubled = False
    for hour, (text, flag) in enumerate(zip(file.columns.hours(fields), file.columns.flags(fields), strict=True), 1):
        if flag == "V":
            value = numbers.get(text)
            if value is None:
                value = _number(text)
                if len(numbers) < _VALUES_CACHED:
                    numbers[text] = value
            if value == value:  # false for _UNKNOWN, which is NaN
                values.append(value)
                valid += 1
                continue
            report.trouble(file.path.name, number, f"H{hour:02} is flagged V but is not a number: {text!r}")
            troubled = True
        elif flag != "N":
            report.trouble(file.path.name, number, f"V{hour:02} is neither V nor N: {flag!r}")
            troubled = True
        values.append(None)
    if not valid:
        if troubled:
            report.unused_rows += 1
        else:
            about = f"station {station}, {QUANTITIES[magnitude][0]}, {day}"
            reason = f"none of its 24 values is valid ({about})"
            report.trouble(file.path.name, number, reason, unused_row=True, fault=False)
        return None
    report.valid += valid
    quantity = QUANTITIES[magnitude][0]
    return {**stations[station], "time": 0, "quantity": quantity}, quantity, values


def _number(text: str) -> float:
    text = text.strip()
    return float(text.replace(",", ".")) if _NUMBER.fullmatch(text) else _UNKNOWN


def _csv_files(folder: Path) -> list[Path]:
    try:
        entries = sorted(folder.iterdir())
    except OSError as error:
        raise ReadingsError(f"{folder}: {error.strerror or error}") from error
    return [path for path in entries if path.name.lower().endswith((".csv", ".csv.gz")) and path.is_file()]


def _candidates(folder: Path, report: ReadingsReport) -> list[Path]:
    """Return the folder's possible data files. If a file exists both plain and gzipped, only the plain one is used."""
    paths = [path for path in _csv_files(folder) if not path.name.lower().startswith("estaciones")]
    names = {path.name for path in paths}
    kept = []
    for path in paths:
        if path.name.endswith(".gz") and path.name[:-3] in names:
            report.trouble(path.name, 0, f"not read, as {path.name[:-3]} is there too")
        else:
            kept.append(path)
    return kept


def _lines(path: Path, report: ReadingsReport, encoding: str | None) -> Iterator[tuple[int, str]]:
    """Yield (line number, text) for a file's non-empty lines. A corrupt file is read up to the damage."""
    number = 0
    try:
        with Contents(path, encoding).blocks() as blocks:
            for number, line in enumerate(itertools.chain.from_iterable(map(lines_of, blocks)), 1):
                text = line.strip("\r\n ")
                if number in blocks.too_long:
                    report.trouble(path.name, number, f"longer than {LINE_BYTES_MAX} bytes")
                elif text.strip(";,\t"):
                    yield number, text
    except DAMAGED as error:
        report.record_damage(path.name, f"damaged, what follows line {number} is lost: {error}")


def _inspect(path: Path, report: ReadingsReport, encoding: str | None) -> _File | None:
    """Read a file's header and first valid date. If it is not a data file, report that and return None."""
    lines = _lines(path, report, encoding)
    columns = None
    with_day = itertools.islice(lines, 1_000)  # the header, and enough rows to find a valid date
    for number, line in with_day:
        if columns is None:
            if number != 1 or (columns := _columns(line)) is None:
                break
            continue
        try:
            _, _, year, month, day = map(int, columns.keys(columns.split(line)))
            return _File(path, columns, date(year, month, day), size_bytes(path))
        except ValueError, IndexError:
            continue
    if columns is None:
        report.trouble(path.name, 0, "not read, as its header is not that of a file of readings")
        return None
    return _File(path, columns, date.max, size_bytes(path))


def _columns(header: str) -> _Columns | None:
    separator = separator_of(header)
    names = [name.strip(' "').upper() for name in header.split(separator)]
    while names and not names[-1]:
        names.pop()
    try:
        keys, hours, flags = (
            operator.itemgetter(*(names.index(name) for name in wanted))
            for wanted in (KEY_COLUMNS, HOUR_COLUMNS, FLAG_COLUMNS)
        )
    except ValueError:
        return None
    return _Columns(separator, len(names), keys, hours, flags)


def separator_of(header: str) -> str:
    """Detect the field separator from a header line, whose names must not contain separators."""
    return max(";,\t", key=header.count)


def read_stations(path: Path, report: ReadingsReport, encoding: str | None = None) -> _Stations:
    """Read the station list, keyed by station number. Invalid rows go into the report.

    Raises:
        ReadingsError: The file is corrupt or not in the encoding, lacks a required column, or has no valid station.
    """
    contents, disk = open_binary(path)
    try:
        with disk, contents:
            data = contents.read()
    except DAMAGED as error:
        raise ReadingsError(f"{path}: damaged: {error}") from error
    text = ReadingsDecoder(path, encoding).decode(data, is_last=True)
    rows = csv.reader(io.StringIO(text, newline=""), delimiter=separator_of(text.partition("\n")[0]))
    header = [name.strip().upper() for name in next(rows, [])]
    missing = [name for name in STATION_COLUMNS if name not in header]
    if missing:
        raise ReadingsError(f"{path}: its header lacks {', '.join(missing)}")
    wanted = operator.itemgetter(*(header.index(name) for name in STATION_COLUMNS))
    stations: _Stations = {}
    for row in rows:
        if not any(field.strip() for field in row):
            continue
        try:
            number, name, longitude, latitude, altitude, kind = (field.strip() for field in wanted(row))
            station_id = int(number)
            station: Publication = {
                "station": name,
                "station_id": station_id,
                "station_type": kind,
                "lat": parse_coordinate(latitude, "NS"),
                "lon": parse_coordinate(longitude, "EOW"),
                "altitude": int(altitude),
            }
        except (ValueError, IndexError) as error:
            report.trouble(path.name, rows.line_num, f"not a station: {error}")
            continue
        if station_id in stations:
            report.trouble(path.name, rows.line_num, f"station {station_id} is a duplicate")
            continue
        stations[station_id] = station
    if not stations:
        raise ReadingsError(f"{path}: not one station in it can be used")
    return stations


def parse_coordinate(text: str, hemispheres: str) -> float:
    """Convert degrees, minutes and seconds to decimal degrees, negative for south and west. Raises ValueError.

    Args:
        hemispheres: The allowed final letters, "NS" or "EOW". O means west.
    """
    match = _COORDINATE.fullmatch(text)
    if match is None or match[4] not in hemispheres:
        raise ValueError(f"not degrees, minutes, seconds and one of {hemispheres}: {text!r}")
    degrees, minutes, seconds = int(match[1]), int(match[2]), float(match[3].replace(",", "."))
    value = degrees + minutes / 60 + seconds / 3600
    if minutes >= 60 or seconds >= 60 or value > (90 if match[4] in "NS" else 180):
        raise ValueError(f"out of range: {text!r}")
    return round(-value if match[4] in "SOW" else value, 6)


def hour_ends(day: date) -> list[int]:
    """Return the Unix times at which the hours H01 to H24 of a day in Madrid's local time end."""
    midnight = datetime(day.year, day.month, day.day, tzinfo=UTC)
    start = int(midnight.timestamp())
    spring, autumn = _last_sunday(day.year, 3), _last_sunday(day.year, 10)
    ends = []
    for hour in range(1, 25):
        local = start + 3600 * hour
        day_on_clock, hour_on_clock = (day, hour) if hour < 24 else (day + timedelta(1), 0)
        # Clocks jump from 02:00 to 03:00 in March, and from 03:00 to 02:00 in October. In March, 02:00 is read as
        # winter time (equal to 03:00 summer time). In October, it is read as summer time, its first occurrence.
        summer = (spring, 3) <= (day_on_clock, hour_on_clock) < (autumn, 3)
        ends.append(local - (7200 if summer else 3600))
    if day == spring:
        ends[2] += 1800  # H03, the skipped hour, would end at the same time as H02
    return ends


def _last_sunday(year: int, month: int) -> date:
    last = date(year, month, 31)  # March and October both have 31 days
    return last - timedelta(days=(last.weekday() + 1) % 7)
