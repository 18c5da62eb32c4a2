"""A file of a table loses exactly the rows of the erased devices."""

from datetime import UTC, datetime

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from deltalake import DeltaTable, write_deltalake

from cluster.messages.erasures import ErasureRequest
from cluster.output.disk import LocalDisk
from cluster.payloads.erasures import ErasedDevices
from cluster.spark.pipeline import redacting
from cluster.spark.pipeline.arrays import ARROW_TYPES
from cluster.spark.pipeline.columns import FIXED, REJECTED
from cluster.spark.pipeline.delta import Table
from cluster.spark.pipeline.files import DataFile
from cluster.spark.pipeline.folder import Folder
from cluster.spark.pipeline.redacting import Found, Redactor
from cluster.spark.pipeline.state import State

TEXTS = dict.fromkeys(("station", "topic", "serial_text"), "string")
COLUMNS = FIXED | TEXTS | {"serial": "double", "x": "long", "visits": "array<timestamp>"}
TYPES = ARROW_TYPES | {"array<timestamp>": pa.list_(ARROW_TYPES["timestamp"])}


def at(second):
    return datetime.fromtimestamp(second, UTC)


def requested(*devices, key="station"):
    return ErasedDevices([ErasureRequest(devices, (key,), 10 * 10**6)])


def redacted(tmp_path, rows, *devices, key="station", columns=COLUMNS, only_searches=False, **writing):
    """Erase what the devices have sent up to second 10. Return the result, and the new file's rows."""
    (tmp_path / "air").mkdir()
    pq.write_table(rows, tmp_path / "air" / "old.parquet", **writing)
    folder, erased = Folder(LocalDisk(tmp_path), "air"), requested(*devices, key=key)
    own = erased if key == "station" else ErasedDevices()
    schema, sources = pa.schema((name, TYPES[kind]) for name, kind in columns.items()), {"serial_text": "serial"}
    redactor = Redactor(folder, columns, schema, sources, columns is REJECTED, erased, own, True, only_searches)
    result = redactor.redact(DataFile("old.parquet", 0, len(rows), 0, (0, 0), (0, 0)))
    return result, folder.open(result.kept).read() if result.kept else None


def table(*rows):
    fixed = [{"time": at(1), "_accepted": at(1), "_batch": 1, "x": x} | one for x, one in enumerate(rows)]
    names = dict.fromkeys(name for one in fixed for name in one)
    return pa.Table.from_pylist(fixed, pa.schema((name, TYPES[COLUMNS[name]]) for name in names))


@pytest.mark.parametrize("size", [1, 2, 100])
def test_a_device_is_named_by_its_key_its_topic_or_its_publisher(tmp_path, monkeypatch, size):
    monkeypatch.setattr(redacting, "SEARCHED_ROWS", size)
    monkeypatch.setattr(redacting, "WHOLE_ROWS", size)
    rows = table(
        {"station": "anna"},
        {"station": "bo", "topic": "anna", "_publisher": "anna"},
        {"topic": "anna"},
        {"station": "", "_publisher": "anna"},
        {"station": "anna", "_accepted": at(11), "time": at(5), "_batch": 2},
    )
    result, kept = redacted(tmp_path, rows, "anna", row_group_size=3)
    assert kept["x"].to_pylist() == [1, 4]
    assert (result.kept.rows, result.kept.times_us, result.kept.serials) == (2, (10**6, 5 * 10**6), (1, 2))
    kinds = [(one.is_erased, one.has_own_windows) for one in result.found for _ in range(one.rows)]
    assert sorted(kinds) == [(False, False), (True, False), (True, True), (True, True)]


def test_another_key_may_be_a_number_numeric_text_or_rescued(tmp_path):
    rows = table(
        {"serial": 7.0},
        {"serial": 7.0, "serial_text": "7.00"},
        {"_rescued": {"serial": "7.0"}},
        {"_rescued": {"serial": "true"}},
        {"serial_text": "7"},
        {"_rescued": {"serial": "1.2345678E7"}},
    )
    assert redacted(tmp_path, rows, "7", "true", "12345678", key="serial")[1]["x"].to_pylist() == [1, 3]


def test_another_programs_file_keeps_its_values(tmp_path):
    times = [at(1), at(2), at(20)]
    rows = pa.table({"Time": times, "STATION": ["anna", "bo", "anna"], "visits": [[], [at(3)], []]})
    result, kept = redacted(tmp_path, rows, "anna", use_deprecated_int96_timestamps=True)
    assert kept.select(["time", "station", "visits"]).to_pylist() == [
        {"time": at(2), "station": "bo", "visits": [at(3)]},
        {"time": at(20), "station": "anna", "visits": []},
    ]
    assert result.kept.nulls == (0, 2)


def test_a_file_that_deltalake_has_rewritten_is_redacted(tmp_path):
    air = Table(LocalDisk(tmp_path), "air")
    air.reset(FIXED | {"station": "string"}, State(generation="a", definition={}))
    own = {"tags": ["a"], "place": {"room": "hall"}, "raw": b"1"}
    rows = pa.Table.from_pylist([{"time": at(1), "station": name, **own} for name in ("anna", "bo", "cy")])
    rows = rows.append_column("_rescued", pa.array(3 * [{"x": "n/a"}], TYPES[FIXED["_rescued"]]))
    write_deltalake(tmp_path / "air", rows, mode="append", schema_mode="merge")
    DeltaTable(tmp_path / "air").delete("station = 'cy'")
    air.refresh()
    (file,), erased = air.files(), requested("anna")
    result = Redactor(air, air.columns, air.arrow_schema(), {}, False, erased, erased, True).redact(file)
    air.commit(air.state, [result.kept], [file])
    (kept,) = pa.table(DeltaTable(tmp_path / "air").scan()).to_pylist()
    assert kept.items() >= {"station": "bo", "_rescued": [("x", "n/a")], **own}.items()


def test_rejected_rows_are_named_by_their_json(tmp_path):
    attributes = ['{"station":"anna"}', '{"station":28.0}', '{"station":"bo"}', "{", None]
    publishers = ["p", "p", "anna", "anna", "p"]
    rows = pa.table({"time": 5 * [at(1)], "_batch": range(5), "_publisher": publishers, "attributes": attributes})
    assert redacted(tmp_path, rows, "anna", "28", columns=REJECTED)[1]["_batch"].to_pylist() == [2, 4]


@pytest.mark.parametrize(
    ("stations", "only_searches", "erased"), [(["bo"], False, 0), (["anna"], False, 1), (["anna", "bo"], True, 1)]
)
def test_no_file_is_written_unless_it_is_needed(tmp_path, stations, only_searches, erased):
    rows = table(*({"station": one} for one in stations))
    result, _ = redacted(tmp_path, rows, "anna", only_searches=only_searches)
    assert result.found == erased * [Found(["anna"], True, True, 1)]
    assert [one.name for one in (tmp_path / "air").iterdir()] == ["old.parquet"]
