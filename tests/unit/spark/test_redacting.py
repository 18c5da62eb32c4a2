"""A file of a table loses exactly the rows of the erased devices."""

from datetime import UTC, datetime

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from cluster.messages.erasures import ErasureRequest
from cluster.output.disk import LocalDisk
from cluster.payloads.erasures import ErasedDevices
from cluster.spark.pipeline import redacting
from cluster.spark.pipeline.arrays import ARROW_TYPES
from cluster.spark.pipeline.columns import FIXED, REJECTED
from cluster.spark.pipeline.files import DataFile
from cluster.spark.pipeline.folder import Folder
from cluster.spark.pipeline.redacting import Found, Redactor

TEXTS = dict.fromkeys(("station", "topic", "serial_text"), "string")
COLUMNS = FIXED | TEXTS | {"serial": "double", "x": "long", "tags": "array<string>"}


def at(second):
    return datetime.fromtimestamp(second, UTC)


def redacted(tmp_path, rows, *devices, key="station", columns=COLUMNS, only_searches=False, **writing):
    """Erase what the devices have sent up to second 10. Return the result, and the new file's rows."""
    (tmp_path / "air").mkdir()
    pq.write_table(rows, tmp_path / "air" / "old.parquet", **writing)
    folder, erased = Folder(LocalDisk(tmp_path), "air"), ErasedDevices([ErasureRequest(devices, (key,), 10 * 10**6)])
    own = erased if key == "station" else ErasedDevices()
    sources, has_json = {"serial_text": "serial"}, columns is REJECTED
    redactor = Redactor(folder, columns, sources, has_json, erased, own, True, only_searches)
    result = redactor.redact(DataFile("old.parquet", 0, len(rows), 0, (0, 0), (0, 0)))
    return result, folder.open(result.kept).read() if result.kept else None


def table(*rows):
    fixed = [{"time": at(1), "_accepted": at(1), "_batch": 1, "x": x} | one for x, one in enumerate(rows)]
    names = dict.fromkeys(name for one in fixed for name in one)
    return pa.Table.from_pylist(fixed, pa.schema((name, ARROW_TYPES[COLUMNS[name]]) for name in names))


@pytest.mark.parametrize("size", [1, 2, 100])
def test_a_device_is_named_by_its_key_its_topic_or_its_publisher(tmp_path, monkeypatch, size):
    monkeypatch.setattr(redacting, "SEARCHED_ROWS", size)
    monkeypatch.setattr(redacting, "COPIED_ROWS", size)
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
    )
    assert redacted(tmp_path, rows, "7", "true", key="serial")[1]["x"].to_pylist() == [1, 3]


def test_another_programs_file_keeps_its_values(tmp_path):
    rows = pa.table({"Time": [at(1), at(2), at(20)], "STATION": ["anna", "bo", "anna"], "tags": [["a"], ["b"], []]})
    result, kept = redacted(tmp_path, rows, "anna", use_deprecated_int96_timestamps=True)
    assert kept.select(["time", "station", "tags"]).to_pylist() == [
        {"time": at(2), "station": "bo", "tags": ["b"]},
        {"time": at(20), "station": "anna", "tags": []},
    ]
    assert result.kept.nulls == (0, 2)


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
