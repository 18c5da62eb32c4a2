"""Batches of columns have the readings and the report that a file gives row by row."""

import gzip
import random
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from cluster.readings import CsvFile, ReadingsError, contents, csv_batches, open_readings
from cluster.readings.batches import batch_of
from cluster.readings.formats import list_inputs

ODD_CELLS = [
    "",
    " ",
    "n/a",
    "fault",
    "007",
    "-0",
    "+3",
    "1e3",
    " 4 ",
    "(2)",
    "true",
    "9" * 19,
    "9" * 30,
    '"5"',
    "٣",
    "-",
]
ODD_LINES = [
    "",
    "# note",
    "Subtotal;;3;4",
    "meter;time;kwh;n",
    "m1;x",
    'm1;"open;1;2',
    'm1;"a\nb";1;2',
    ";;;",
    "a;b;1;2;3",
]


def typed(readings):
    return [{name: repr(value) for name, value in one.items()} for one in readings]


def table_text(chance):
    mark, end, trailing = chance.choice(".,"), chance.choice(["\n", "\r\n"]), chance.choice(["", "", ";"])
    lines = ["Export", "", "meter;time;kwh;n"][chance.choice([0, 2]) :]
    for row in range(600):
        cells = [chance.choice(["m1", '"m;2"', " é", '"a ""b"""']), f"2025-01-01 00:{row % 60:02}"]
        cells += [f"{chance.uniform(-9, 9999):.{chance.randint(0, 2)}f}".replace(".", mark), str(chance.randrange(500))]
        if row > 100 and chance.random() < 0.05:
            cells[chance.randint(2, 3)] = chance.choice(ODD_CELLS)
        lines.append(";".join(cells) + trailing)
    if chance.random() < 0.6:
        lines.insert(chance.randrange(300, 600), chance.choice(ODD_LINES))
    return end.join(lines + ["Total;;5;6"] * chance.randint(0, 1)) + end * chance.randint(0, 2)


@pytest.mark.parametrize("seed", range(40))
def test_arrow_reads_a_table_like_the_reader_of_rows(seed, tmp_path, monkeypatch):
    monkeypatch.setattr(contents, "BLOCK_BYTES", 700)
    monkeypatch.setattr(contents, "SAMPLE_BYTES", 3000)
    monkeypatch.setattr(csv_batches, "PART_CHARACTERS", 4000)
    data = table_text(random.Random(seed)).encode()
    (path := tmp_path / "t.csv").write_bytes(data if seed % 5 else gzip.compress(data, 0)[:-3000])
    by_row, in_bulk = CsvFile(path), CsvFile(path)
    batches = list(csv_batches.csv_batches(in_bulk))
    assert typed(reading for batch in batches for reading in batch) == typed(by_row)
    assert in_bulk.report == by_row.report
    assert len(batches) > 2  # the rows that Arrow has not read come as one batch


def test_a_batch_keeps_types_and_nulls_apart():
    readings = [{"a": 1, "b": None}, {"a": 1.0}, {"a": True, "b": "x"}, {"a": 2**63}, {"a": "1"}, {"a": 1}]
    batch = batch_of(readings)
    assert typed(batch) == typed(readings)
    _, firsts, codes = batch.distinct(["a"])
    assert (firsts.tolist(), codes.tolist()) == ([0, 1, 2, 3, 4], [0, 1, 2, 3, 4, 0])


def test_parquet_gives_attributes_of_every_type(tmp_path):
    noon = datetime(2025, 6, 1, 12)
    columns = {
        "time": pa.array([noon, None], pa.timestamp("ms", "Europe/Madrid")),
        "local": pa.array([noon, None], pa.timestamp("ms")),
        "day": [date(2025, 6, 1), None],
        "lasted": [timedelta(seconds=1.5), None],
        "kwh": pa.array([20.1, float("nan")], pa.float32()),
        "price": [Decimal("0.15"), None],
        "n": pa.array([7, None], pa.int8()),
        "far": [1.0, float("inf")],
        "site": pa.array(["a", "b"]).dictionary_encode(),
        "phase": [{"one": {"volts": 230}}, None],
        "power": [[1, 2.5], None],
        "raw": [b"\xff", None],
        "__index_level_0__": [4, 9],
    }
    pq.write_table(pa.table(columns), tmp_path / "a.parquet")
    source = open_readings(tmp_path / "a.parquet")
    times = {"time": "2025-06-01 12:00:00.000Z", "local": "2025-06-01 12:00:00.000", "day": "2025-06-01", "lasted": 1.5}
    others = {"site": "a", "phase.one.volts": 230, "power.0": 1.0, "power.1": 2.5, "raw": "ff"}
    assert list(source) == [times | {"kwh": 20.1, "price": 0.15, "n": 7, "far": 1.0} | others, {"site": "b"}]
    assert list(map(str, source.report.notes.values())) == ["a.parquet:2: far is infinite, and is left out"]


def test_sparks_timestamps_are_in_utc_and_a_damaged_file_is_named(tmp_path):
    rows, path = pa.table({"time": [datetime(2025, 6, 1, tzinfo=UTC)]}), tmp_path / "a.parquet"
    pq.write_table(rows, path, use_deprecated_int96_timestamps=True, store_schema=False)
    assert list(open_readings(path)) == [{"time": "2025-06-01 00:00:00.000000Z"}]
    path.write_bytes(path.read_bytes()[:-9])
    with pytest.raises(ReadingsError, match=r"a\.parquet: cannot be read as Parquet"):
        open_readings(path)


def test_a_folder_stands_for_its_files_in_the_order_of_their_names(tmp_path):
    for number, name in enumerate(["2.csv", "10.csv", "may.csv", "may-corrected.csv", "_SUCCESS", ".a.csv", "a.xlsx"]):
        (tmp_path / name).write_text(f"n\n{number}\n")
    (partition := tmp_path / "parts" / "meter=m%207" / "phase=2").mkdir(parents=True)
    pq.write_table(pa.table({"n": [4]}), partition / "part-0.parquet")
    source = open_readings(tmp_path)
    assert list(source) == [{"n": 0}, {"n": 1}, {"n": 2}, {"n": 3}, {"n": 4, "meter": "m 7", "phase": 2}]
    assert (source.report.published, source.fraction) == (5, 1)
    assert list_inputs([tmp_path]).left_out == [tmp_path / "a.xlsx"]
    (tmp_path / "parts" / "_delta_log").mkdir()
    with pytest.raises(ReadingsError, match="parts: is a Delta table"):
        open_readings(tmp_path)


@pytest.mark.parametrize("format", [None, "csv"])
def test_files_with_a_definite_suffix_leave_the_others_out(format, tmp_path):
    others = [tmp_path / name for name in ("README.txt", "may.csv.bak", "metadata.json")]
    for path in others:
        path.write_text("n\n1\n")
    assert others[0] in [one.path for one in list_inputs([tmp_path], format).files]
    (tmp_path / "2025").mkdir()
    (export := tmp_path / "2025" / "may.csv").write_text("n\n1\n")
    files, left_out = list_inputs([tmp_path], format)
    assert ([one.path for one in files], sorted(left_out)) == ([export], others)
