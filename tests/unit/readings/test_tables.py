"""Tests of parsing tables saved by spreadsheets, data loggers and people, and of the errors for invalid tables."""

import gzip
import os
import threading
from pathlib import Path

import pytest

from cluster.language import parse
from cluster.readings import CsvFile, ReadingsError, TableOptions, open_readings
from cluster.readings.cells import Column, ColumnKind, Evidence, Odd, kind_of
from cluster.readings.contents import BLOCK_BYTES, LINE_BYTES_MAX, SAMPLE_BYTES


def read(tmp_path: Path, text: str | bytes, /, **options: object) -> CsvFile:
    path = tmp_path / "t.csv"
    path.write_bytes(text.encode() if isinstance(text, str) else text)
    return CsvFile(path, TableOptions(**options))  # type: ignore[arg-type]


def column(*cells: str, decimal: str = ".") -> list[object]:
    """Return the values parsed from these cells when they form one column."""
    evidence = Evidence()
    evidence.add(cells, range(len(cells)))
    found = Column("c", kind_of(evidence), decimal).read(cells)
    return [value.value if isinstance(value, Odd) else value for value in found]


# Cells ---------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("0", 0),
        ("-7", -7),
        ("+7", 7),
        ("007", "007"),
        ("18446744073709551615", 2**64 - 1),
        ("18446744073709551616", "18446744073709551616"),
        ("1.5", 1.5),
        (".5", 0.5),
        ("07.5", 7.5),
        ("-1e-3", -0.001),
        ("2.", 2.0),
        ("−2.5", -2.5),
        ("1\u00a0234.5", 1234.5),
        ("1'234'567", 1_234_567),
        ("1,234.5", 1234.5),
        ("1_000", "1_000"),
        ("true", True),
        ("FALSE", False),
        ("truer", "truer"),
        ("nan", "nan"),
        ("12 km", "12 km"),
        ("٣", "٣"),
        ("2017-01-01", "2017-01-01"),
        ("9" * 500, "9" * 500),
        (" roof ", "roof"),
        ("", None),
    ],
)
def test_a_column_of_one_cell(text: str, value: object) -> None:
    (found,) = column(text)
    assert found == value
    assert type(found) is type(value)


@pytest.mark.parametrize(
    ("cells", "values"),
    [
        (["0002", "1103"], ["0002", "1103"]),
        (["12", "13", "A7"], ["12", "13", "A7"]),
        (["a4cf12d07e11", "12e3", "60e327104411"], ["a4cf12d07e11", "12e3", "60e327104411"]),
        (["1.5e3", "12e3"], [1500.0, 12000.0]),
        (["8949020000012345678", "89490200000123456789"], ["8949020000012345678", "89490200000123456789"]),
        (["45.5", "n/a", "-", "NaN", "", "18"], [45.5, None, None, None, None, 18]),
        (["45", "18", "52", "ERR"], [45, 18, 52, "ERR"]),
        (["45.5", "unavailable", "unknown", "46.0"], [45.5, "unavailable", "unknown", 46.0]),
        (["1.2.3", "1.10"], ["1.2.3", "1.10"]),
        (["hall", "12", "kitchen"], ["hall", "12", "kitchen"]),
        (["true", "False", "n/a"], [True, False, None]),
        (["true", "perhaps", "no idea"], ["true", "perhaps", "no idea"]),
    ],
)
def test_the_column_decides_about_the_cell(cells: list[str], values: list[object]) -> None:
    found = column(*cells)
    assert found == values
    assert list(map(type, found)) == list(map(type, values))


@pytest.mark.parametrize("decimal", [".", ","])
@pytest.mark.parametrize(
    "cells",
    [
        ["1", "-2", "3.5", ".5", "5."],
        ["1", "07", "2"],
        ["1", "1.2.3"],
        ["1", "-"],
        ["1", "2\n3"],
        ["1", ""],
        ["1" * 30, "2"],
        ["1", "1e5"],
        ["1", "c"],
        [" a", "b "],
        ["a", " "],
        ["a", "ü"],
        ["a", "c"],
        ["a", "x\ny"],
    ],
)
def test_columns_of_too_many_different_cells_are_read_alike(cells: list[str], decimal: str) -> None:
    cells = [cell.replace(".", decimal) for cell in cells]
    for kind in ColumnKind:
        slow, quick = Column("c", kind, decimal), Column("c", kind, decimal, columns=1_000_000)
        quick.read(["x"])
        quick.trim_cache()
        assert list(map(repr, quick.read(cells))) == list(map(repr, slow.read(cells)))


@pytest.mark.parametrize(
    ("cell", "value"), [("78,1", 78.1), ("1.234,5", 1234.5), ("1.234", 1234), ("1\u202f234,5", 1234.5), ("-,5", -0.5)]
)
def test_decimal_commas(cell: str, value: float) -> None:
    assert Column("c", ColumnKind.NUMBER, ",")[cell] == value


# Whole tables --------------------------------------------------------------------------------------------------------

AS_SAVED = {
    "decimal commas": (
        "Tag;Ort;NO2\n2026-02-01;Kai;140,5\n2026-02-01;Platz;61\n2026-02-01;Wald;7,25\n",
        "NO2 > 50",
        2,
        "semicolons, decimal commas",
    ),
    "a comma in a name": ("ort;PM2,5\nkai;22,5\nwald;3,0\n", "`PM2,5` > 10", 1, "semicolons, decimal commas"),
    "codes that are quoted": (
        '"region","site","no2"\n"07","0101",4.5\n"07","2204",8.0\n',
        'site == "2204" and region == "07"',
        1,
        "site as text",
    ),
    "quoted codes without zeros": (
        '"site","no2"\n"1101",4.5\n"2204",8.0\n',
        'site == "2204"',
        1,
        "site as text",
    ),
    "all quoted": ('"site","no2"\n"roof","4.5"\n"yard","80"\n', "no2 > 40", 1, ""),
    "addresses": ("mac,t\n5e4,1.5\nb827eb01ff00,2.5\n70e112233445,3.5\n", 'mac starts_with "7"', 1, "mac as text"),
    "a space after each comma": (
        "site, no2, ok\nroof, 45.5, true\nyard, 18, false\n",
        "no2 > 40 and ok == true",
        1,
        "",
    ),
    "a logger": (
        '"TOA5","hill","CR300","812"\n"TIMESTAMP","RECORD","T_Avg","P"\n"TS","RN","Deg C","hPa"\n"","","Avg","Smp"\n'
        '"2026-01-10 00:10:00",1,-4.5,990\n"2026-01-10 00:20:00",2,1.5,991\n',
        "T_Avg < 0",
        1,
        "names in line 2, lines 3 to 4 left out",
    ),
    "a row of units": ("time,temp,hum\ns,°C,%\n1767261600,21.5,40\n", "temp > 20", 1, "line 2 left out"),
    "notes above": ("# Ort: Kai\n# Unit: ug/m3, hourly\ntime,no2\n1767261600,45\n", "no2 > 40", 1, "names in line 3"),
    "a title above": ("Kai report,,\n,,\nort,time,no2\nkai,1767261600,45\n", "no2 > 40", 1, "names in line 3"),
    "bars": ("ort|no2\nkai|45\nwald|8\n", "no2 > 40", 1, "bars"),
    "spaces": ("ort   time        no2\nkai   1767261600  45\nwald  1767261600  8.5\n", "no2 > 40", 1, "spaces"),
    "a separator at the end": ("ort;no2;\nkai;45;\nwald;8;\n", "no2 > 40", 1, "semicolons"),
    "a separator at the end of data alone": ("ort;no2\nkai;45;\nwald;8;\n", "no2 > 40", 1, "semicolons"),
    "empty rows": ("ort,no2\n\nkai,45\n,\n  ,\n", "no2 > 40", 1, ""),
    "a line for Excel": ("sep=;\nort;no2\nkai;45\n", "no2 > 40", 1, "semicolons, names in line 2"),
    "files put together": ("ort,no2\nkai,45\nort,no2\nwald,50\n", "no2 > 40", 2, ""),
    "notes with names' marks": (
        "#datatype,string,double\n#group,false,true\n,table,_value\n,0,45\n,0,8\n",
        "_value > 40",
        1,
        "names in line 3",
    ),
    "a column called by a sign": ('Plot\n"#","T, °C"\n1,21.5\n2,4\n', "`T, °C` > 20", 1, "names in line 2"),
    "a unit in each cell": ('time,no2\n1,"45.5 µg/m³"\n2,"8 µg/m³"\n', "no2 is string", 2, "no2 as text"),
    "a data frame's index": (",ort,no2\n0,kai,45\n1,wald,8\n", "no2 > 40", 1, "column 1, which has no name, left out"),
    "a table of R": (
        '"ort","no2"\n"1","kai",45\n"2","wald",8\n',
        "no2 > 40",
        1,
        "column 1, which has no name, left out",
    ),
    "three decimals": ("ort,lat\nkai,40.416\nwald,41\n", "lat < 41", 1, ""),
    "thousands by the other columns": (
        'ort,visits,no2\nkai,"1,234",4.5\nwald,"2,500",8.5\n',
        "visits == 1234",
        1,
        "",
    ),
    "thousands with points": (
        "ort;n;p\nkai;1.234;78,1\nwald;980;4,5\n",
        "n > 1000",
        1,
        "semicolons, decimal commas",
    ),
    "sizes as names": ("at,0.3,2.5,10\n2026-01-01T00:00,450,45,4\n2026-01-01T01:00,410,5,0\n", "`2.5` > 40", 1, ""),
    "years as names": ("ort,2025,2026\nkai,45,40\nwald,8,7\n", "`2025` > 40", 1, ""),
    "old line ends": ("ort,no2\rkai,45\rwald,8\r", "no2 > 40", 1, ""),
    "text alone": ("ort,art\nkai,laut\nwald,leise\n", 'art == "laut"', 1, ""),
}


@pytest.mark.parametrize("name", AS_SAVED)
def test_tables_as_people_save_them(tmp_path: Path, name: str) -> None:
    text, filter, matching, read_as = AS_SAVED[name]
    readings = read(tmp_path, text)
    assert sum(map(parse(filter).matches, readings)) == matching
    assert readings.read_as == read_as
    assert readings.report.troubles == []
    assert not readings.report.notes


@pytest.mark.full(after=10)
@pytest.mark.parametrize(
    ("text", "options", "reason"),
    [
        ("ort;n\nkai;1,234\nwald;2,500\n", {}, r"t.csv:2: n is '1,234', which may be 1.234 or 1234.*--decimal , for"),
        ("ort;n;p\nkai;1.234;78,1\n", {}, r"n is '1.234'"),
        ("ort;n;p\nkai;1,234;78,1\nwald;980;4,5\n", {}, r"n is '1,234'"),
        ("kai,1767261600,45.5\nwald,1767261600,8\n", {}, "no names: line 1 holds data, as '1767261600'"),
        ("45,18,2026\n46,19,2027\n", {}, "no names: line 1 holds data"),
        ("time,lat,lon\n1767261600,40,41,-3,70\n", {}, "line 1 has 3 names, and line 2 has 5 fields"),
        ("tag;hpa\nmo;1.013\ndi;998\n", {}, r"hpa is '1.013'"),
        ("tag;kwh\nmo;12.345\ndi;12.346\n", {}, r"kwh is '12.345'.*--decimal \. for 12.345, --decimal , for 12345"),
        (b"PK\x03\x04\0\0", {}, "a workbook or another ZIP file"),
        ("a,b,a\n1,2,3\n", {}, "two columns are called 'a', 1 and 3"),
        ("a,b\n1,2\n", {"names_in_line": 5}, "no names in line 5"),
        ("a,b\n1,2\n", {"text": ("c",)}, "no column is called 'c'; there are a, b"),
        ("a,b\n1,2\n", {"encoding": "klingon"}, "unknown encoding"),
        ("\n\n", {}, "empty"),
        (",".join(map("c{}".format, range(16_385))), {}, "16385 columns, the limit is 16384"),
    ],
)
def test_what_is_ambiguous_is_refused(tmp_path: Path, text: str, options: dict[str, object], reason: str) -> None:
    with pytest.raises(ReadingsError, match=reason):
        read(tmp_path, text, **options)


def test_a_word_in_the_first_row_of_data_is_no_unit(tmp_path: Path) -> None:
    readings = read(tmp_path, "ort,no2\nkai,ERR\nwald,8\nhof,7\n")
    assert [one["no2"] for one in readings] == ["ERR", 8, 7]
    assert [str(note) for note in readings.report.notes.values()] == [
        "t.csv:2: no2 is text in a column of numbers: 'ERR'"
    ]


@pytest.mark.parametrize(
    ("text", "options", "first"),
    [
        ("ort;n\nkai;1,234\n", {"decimal": ","}, {"ort": "kai", "n": 1.234}),
        ("ort;n\nkai;1,234\n", {"decimal": "."}, {"ort": "kai", "n": 1234}),
        ("a;b,c;d\n1;2,3;4\n", {"separator": ","}, {"a;b": "1;2", "c;d": "3;4"}),
        ("x,y\na,b\n1,2\n", {"names_in_line": 2}, {"a": 1, "b": 2}),
        ("12,13\n1,2\n", {"names_in_line": 1}, {"12": 1, "13": 2}),
        ("site,n\n12,13\n", {"text": ("site",)}, {"site": "12", "n": 13}),
        ("ort\nŁódź\n".encode("cp1250"), {"encoding": "cp1250"}, {"ort": "Łódź"}),
    ],
)
def test_options_decide(
    tmp_path: Path, text: str | bytes, options: dict[str, object], first: dict[str, object]
) -> None:
    assert next(iter(read(tmp_path, text, **options))) == first


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "cp1252"])
def test_encodings(tmp_path: Path, encoding: str) -> None:
    text = "straße;größe (µg/m³);°C\r\nKöln, Süd;45,5;-3\r\nCorrèze;8;4\r\n"
    readings = read(tmp_path, text.encode(encoding), encoding=None if "utf-8" in encoding else encoding)
    assert list(readings) == [
        {"straße": "Köln, Süd", "größe (µg/m³)": 45.5, "°C": -3},
        {"straße": "Corrèze", "größe (µg/m³)": 8, "°C": 4},
    ]


# Further on in a file ------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_column_that_changes_further_on_is_reported_with_its_line(tmp_path: Path) -> None:
    rows = SAMPLE_BYTES // 30
    lines = [f"{row % 900 + 100},{'x' * 26}\n" for row in range(rows)]
    readings = read(tmp_path, "site,note\n" + "".join(lines) + "A7,x\nB8,y\n78,z\n")
    *_, last_but_two, last_but_one, last = readings
    assert [one["site"] for one in (last_but_two, last_but_one, last)] == ["A7", "B8", 78]
    assert [str(note) for note in readings.report.notes.values()] == [
        f"t.csv:{rows + 2}: site is text in a column of numbers: 'A7' (2 times)"
    ]


def test_a_line_without_end_is_refused_and_not_held(tmp_path: Path) -> None:
    path = tmp_path / "t.csv.gz"
    with gzip.open(path, "wb", compresslevel=1) as file:
        file.write(b"a,b\n1,2\n3,")
        for _ in range(3):
            file.write(b"x" * LINE_BYTES_MAX)
        file.write(b"\n5,6\n")
    readings = CsvFile(path)
    assert list(readings) == [{"a": 1, "b": 2}, {"a": 5, "b": 6}]
    assert [str(trouble) for trouble in readings.report.troubles] == ["t.csv.gz:3: longer than 1048576 bytes"]


@pytest.mark.parametrize("rows", [3, BLOCK_BYTES // 4])
def test_a_quote_that_is_not_closed_costs_its_line_alone(tmp_path: Path, rows: int) -> None:
    lines = "".join(f"{row},fine\n" for row in range(rows))
    readings = read(tmp_path, 'a,b\n0,x\n1,"open\n' + lines)
    assert len(list(readings)) == rows + 1
    (trouble,) = readings.report.troubles
    assert trouble.line == 3
    assert "quote is" in trouble.reason


def test_a_quoted_field_may_go_on_in_the_next_block(tmp_path: Path) -> None:
    long = "line\n" * (BLOCK_BYTES // 8) + "end"
    inches = '5" pipe'
    readings = read(tmp_path, "a,b\n" + f'1,"{long}"\n2,{inches}\n' * 3 + "3\n")
    assert list(readings) == [{"a": 1, "b": long}, {"a": 2, "b": inches}] * 3
    assert [trouble.line for trouble in readings.report.troubles] == [2 + 3 * (BLOCK_BYTES // 8 + 2)]


def test_rows_over_several_lines_keep_their_numbers(tmp_path: Path) -> None:
    readings = read(tmp_path, 'a,b\n1,"x\r\ny"\n2,3,4\n5,6\n')
    assert list(readings) == [{"a": 1, "b": "x\r\ny"}, {"a": 5, "b": "6"}]
    assert [trouble.line for trouble in readings.report.troubles] == [4]


def test_a_tab_separated_file_needs_no_note_about_its_tabs(tmp_path: Path) -> None:
    path = tmp_path / "t.tsv"
    path.write_text("a\tb\n1\t2,5\n")
    readings = CsvFile(path)
    assert (list(readings), readings.read_as) == ([{"a": 1, "b": 2.5}], "decimal commas")


@pytest.mark.full
def test_a_pipe_is_read_once_as_it_comes(tmp_path: Path) -> None:
    path = tmp_path / "pipe.csv"
    os.mkfifo(path)
    going = threading.Event()

    def write() -> None:
        with path.open("w") as pipe:
            pipe.write("ort;no2\nkai;45,5\n")
            pipe.flush()
            assert going.wait(30)
            pipe.write("wald;8\n")

    writer = threading.Thread(target=write)
    writer.start()
    readings = CsvFile(path)
    rows = iter(readings)
    assert next(rows) == {"ort": "kai", "no2": 45.5}
    going.set()
    assert list(rows) == [{"ort": "wald", "no2": 8}]
    writer.join()
    with pytest.raises(ReadingsError, match="a pipe can be read once"):
        next(iter(readings))


@pytest.mark.parametrize("text", ["id,kwh\nm1,100.125\n", "id\tkwh\nm1\t100.125\n", "id;kwh;v\nm1;100.125;0.5\n"])
def test_a_decimal_mark_for_several_files_changes_no_file_that_is_clear(tmp_path: Path, text: str) -> None:
    commas = TableOptions(decimal=",")
    (tmp_path / "a.csv").write_text("id;kwh\nm1;12.345\n")
    (tmp_path / "b.csv").write_text("id,kwh,n\nm1,1.125,7\nm1,1.5,8\n")
    assert [one["kwh"] for one in open_readings(tmp_path, table=commas)] == [12345, 1.125, 1.5]
    (tmp_path / "c.csv").write_text(text)
    with pytest.raises(ReadingsError, match=r"c\.csv:2: kwh is '100.125', .* but 100125 with --decimal ,"):
        open_readings(tmp_path, table=commas)
    assert [one["kwh"] for one in open_readings(tmp_path / "c.csv", table=commas)] == [100125]


@pytest.mark.parametrize(
    ("separator", "cell", "value"),
    [("\t", "1,234", 1.234), (";", "1,234", 1.234), (",", '"1,234"', 1.234), (",", "1.234", 1.234)],
)
def test_a_decimal_mark_for_several_files_applies_after_a_sample_of_integers(
    tmp_path: Path, separator: str, cell: str, value: float
) -> None:
    integers = f"{'m' * 1000}{separator}7\n" * (SAMPLE_BYTES // 1000 + 1)
    (tmp_path / "a.csv").write_text("id;kwh\nm1;1,5\n")
    (tmp_path / "b.csv").write_text(f"id{separator}kwh\n{integers}m1{separator}{cell}\n")
    *_, last = open_readings(tmp_path, table=TableOptions(decimal=","))
    assert last["kwh"] == value
