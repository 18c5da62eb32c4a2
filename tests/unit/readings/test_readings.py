"""Tests of the CSV and JSON Lines readers, the reading generator, and format selection."""

import gzip
import itertools
from pathlib import Path

import pytest

from cluster.payloads.reader import PayloadReader
from cluster.payloads.rules import PayloadRule
from cluster.readings import CityGenerator, CsvFile, JsonLinesFile, ReadingsError, open_readings
from cluster.readings.json_lines import readings_in_line
from cluster.readings.source import TROUBLES_KEPT
from cluster.readings.tabular import LINE_BYTES_MAX
from cluster.readings.times import survey_times
from cluster.readings.values import ValueRefused


def test_csv(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_bytes(
        b"\xef\xbb\xbfstation,no2, indoor ,note\r\n"
        b'"Pza, de Espana",45.0,false,\r\n'
        b"\r\n"
        b"1,2\r\n"
        b",,,\r\n"
        b"x,1e999,true,y\r\n"
        b'y,3,true,"two\nlines"\r\n'
        b"Le\xc3\xb3n,4,true,last"
    )
    readings = CsvFile(path)
    assert list(readings) == [
        {"station": "Pza, de Espana", "no2": 45.0, "indoor": False},
        {"station": "x", "no2": "1e999", "indoor": True, "note": "y"},
        {"station": "y", "no2": 3, "indoor": True, "note": "two\nlines"},
        {"station": "León", "no2": 4, "indoor": True, "note": "last"},
    ]
    assert [str(trouble) for trouble in readings.report.troubles] == [
        "a.csv:4: 2 fields where the first row has 4",
    ]
    assert (readings.report.rows, readings.report.published, readings.report.unused_rows) == (5, 4, 1)
    assert readings.fraction == 1.0
    assert len(list(readings)) == 4


@pytest.mark.parametrize("separator", [",", ";", "\t"])
def test_csv_separators_and_gzip(tmp_path: Path, separator: str) -> None:
    path = tmp_path / "a.csv.gz"
    path.write_bytes(gzip.compress(f"a{separator}b\n1{separator}x\n".encode()))
    assert list(CsvFile(path)) == [{"a": 1, "b": "x"}]


@pytest.mark.parametrize(
    ("data", "reason"),
    [(b"", "empty"), (b"a,,b\n", "column 2 has no name"), (b"a,a\n", "two columns"), (b"a,\xff\n", "not UTF-8")],
)
def test_csv_without_a_header(tmp_path: Path, data: bytes, reason: str) -> None:
    path = tmp_path / "a.csv"
    path.write_bytes(data)
    with pytest.raises(ReadingsError, match=reason):
        CsvFile(path)


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("[1]", "not a JSON object"),
        ('{"a": NaN}', "NaN is not a finite number"),
        ('{"a": 1e999}', "attribute 'a' is not a finite number"),
        ('{"a": 36893488147419103232}', "attribute 'a' does not fit in 64 bits"),
        ('{"a": ' + "1" * 5000 + "}", "not usable"),
        ('{"": 1}', "name is empty"),
        ('{"a": {"": 1}}', "name is empty in 'a'"),
        ('{"a.b": 1, "a": {"b": 2}}', "attribute 'a.b' occurs twice"),
        ('{"a": "\\ud800"}', "attribute 'a' is not valid Unicode"),
        ('{"\\ud800": 1}', "an attribute's name is not valid Unicode"),
        ("{}", "no attributes"),
        ('{"a": 1', "not JSON: .* at character 8"),
        ('{"a":' * 40 + "1" + "}" * 40, "nested deeper than 32"),
        ('{"a":' * 100_000, "not usable"),
    ],
)
def test_json_lines_that_are_refused(line: str, reason: str) -> None:
    with pytest.raises(ValueRefused, match=reason):
        readings_in_line(line, [])


def test_json_lines(tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    long = b'{"a": "' + b"x" * LINE_BYTES_MAX + b'"}\n'
    path.write_bytes(
        b'{"a": 1, "b": {"c": null, "d": {"e": 18446744073709551615}}}\n\n' + long + b'bad\n{"a": NaN}\n{"z": true}'
    )
    readings = JsonLinesFile(path)
    assert list(readings) == [{"a": 1, "b.c": None, "b.d.e": 2**64 - 1}, {"z": True}]
    assert [trouble.line for trouble in readings.report.troubles] == [3, 4, 5]
    assert (readings.report.rows, readings.report.published) == (5, 2)


def test_lists_in_json_lines_are_read_as_over_mqtt(tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    lines = (
        '[{"a": 1}, {"a": 2, "tags": ["x"], "b": {"raw": [1]}}]',
        '[{"bn": "n3", "n": "t", "v": 1, "t": 1772359200}, {"n": "t", "v": 2, "t": 1772359260}]',
        f'{{"a": 3, "samples": {list(range(300))}}}',
        '{"tags": []}',
        "{}",
    )
    path.write_text("\n".join(lines))
    readings, reader = JsonLinesFile(path), PayloadReader((PayloadRule("#", split=True),))
    over_mqtt = [one for line in lines[:4] for one in reader.readings("t", line.encode(), 1)]
    assert [one | {"topic": "t"} for one in readings] == over_mqtt
    assert len(over_mqtt) == readings.report.published == 6
    assert [str(note) for note in readings.report.notes.values()] == [
        "a.jsonl:3: values are left out: samples is beyond the limits of a publication"
    ]
    assert [str(trouble) for trouble in readings.report.troubles] == ["a.jsonl:5: no attributes"]


def test_serial_dates_are_refused_as_times(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text("Time,temp\n46095.41,20\n46095.45,21\n")
    readings = CsvFile(path)
    with pytest.raises(ReadingsError, match=r"Time is 46095\.41, which is 2026-03-14 in a spreadsheet"):
        survey_times(readings, "time")
    assert survey_times(readings, "time", "unix").first == 46095.41
    assert survey_times([{"time": 0}, {"time": 46095.41}], "time").count == 2  # seconds since a start


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
def test_json_lines_as_windows_saves_them(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "a.jsonl"
    path.write_bytes('{"ort": "Köln"}\r\n{"ort": "Łódź"}\r\n'.encode(encoding))
    assert list(JsonLinesFile(path, None if "utf-8" in encoding else encoding)) == [{"ort": "Köln"}, {"ort": "Łódź"}]


@pytest.mark.parametrize("text", ['[{"a": 1},\n{"a": 2}]', '[\n  {"a": 1}\n]', '{\n  "a": 1\n}'])
def test_json_that_is_not_in_lines_is_refused_with_a_way(tmp_path: Path, text: str) -> None:
    path = tmp_path / "a.json"
    path.write_text(text)
    with pytest.raises(ReadingsError, match="jq -c"):
        open_readings(path)


def test_troubles_are_counted_beyond_those_kept(tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    path.write_text("bad\n" * (TROUBLES_KEPT + 5))
    readings = JsonLinesFile(path)
    assert list(readings) == []
    assert len(readings.report.troubles) == TROUBLES_KEPT
    assert readings.report.trouble_count == readings.report.unused_rows == TROUBLES_KEPT + 5


def test_a_damaged_gzip_ends_early(tmp_path: Path) -> None:
    data = gzip.compress(b'{"a": 1}\n' * 1000)
    for name, kind in (("a.jsonl.gz", JsonLinesFile), ("a.csv.gz", CsvFile)):
        (tmp_path / name).write_bytes(data[:-6])
        readings = kind(tmp_path / name)
        assert len(list(readings)) == readings.report.published
        assert "damaged" in readings.report.troubles[-1].reason


def test_generator_repeats_itself() -> None:
    first, second = list(CityGenerator(5_000, seed=7)), list(CityGenerator(5_000, seed=7))
    assert first == second
    assert first != list(CityGenerator(5_000, seed=8))
    assert list(CityGenerator(0)) == []


def test_generator_is_plausible() -> None:
    readings = CityGenerator(40_000)
    by_quantity: dict[object, list[float]] = {}
    stations = set()
    time = 0
    rush: dict[bool, list[float]] = {True: [], False: []}
    for publication in readings:
        quantity = publication["quantity"]
        assert set(publication) == {
            *("station", "station_id", "station_type", "lat", "lon", "altitude", "time", "quantity"),
            quantity,
        }
        value = publication[str(quantity)]
        assert isinstance(value, float)
        assert isinstance(publication["time"], int)
        assert publication["time"] >= time
        time = publication["time"]
        by_quantity.setdefault(quantity, []).append(value)
        stations.add(publication["station"])
        if quantity == "no2":
            rush[time // 3600 % 24 == 9].append(value)
    assert len(stations) == 24
    assert set(by_quantity) == {"no", "no2", "co", "o3", "so2", "pm10", "pm25", "temperature", "humidity"}
    assert all(min(by_quantity[quantity]) >= 0 for quantity in by_quantity if quantity != "temperature")
    mean = {hour: sum(values) / len(values) for hour, values in rush.items()}
    assert mean[True] > 1.3 * mean[False], "the morning rush shows"
    assert readings.report.published == readings.report.valid == 40_000
    assert readings.fraction == 1.0


def test_leaving_early_counts_what_was_handed_out() -> None:
    readings = CityGenerator(1_000)
    assert len(list(itertools.islice(readings, 10))) == 10
    assert readings.report.published == 10
    assert readings.fraction == 0.01


def test_open_readings(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("a\n1\n")
    (tmp_path / "a.ndjson").write_text('{"a": 1}\n')
    (tmp_path / "a.data").write_text('{"a": 1}\n')
    assert isinstance(open_readings(tmp_path / "a.csv"), CsvFile)
    assert isinstance(open_readings(tmp_path / "a.ndjson"), JsonLinesFile)
    assert isinstance(open_readings(tmp_path / "a.data", "jsonl"), JsonLinesFile)
    (tmp_path / "empty").mkdir()
    for path, format, reason in (
        (tmp_path / "a.data", None, "specify it: --format csv"),
        (tmp_path / "absent", None, "no such file"),
        (tmp_path / "empty", None, "has no files of readings"),
        (tmp_path, "madrid", "no estaciones"),
        (tmp_path, "xml", "is not known"),
    ):
        with pytest.raises(ReadingsError, match=reason):
            open_readings(path, format)


def test_a_matched_output_is_refused_with_the_command_that_reads_it(tmp_path):
    (tmp_path / "_kittiwake").mkdir()
    with pytest.raises(ReadingsError, match="--since"):
        open_readings(tmp_path)
