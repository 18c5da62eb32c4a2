"""`read_table` and other readers return exactly a table's rows. These tests also run with the lowest versions."""

import duckdb
import polars as pl
import pyarrow as pa
import pytest
from deltalake import DeltaTable, write_deltalake

from cluster.config.pipeline import TableSettings
from cluster.errors import SparkError
from cluster.spark import read_table
from tests.spark.support import Lake
from tests.support import manual


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The pyarrow engine")  # deprecated, but the default
def test_every_reader_finds_the_filtered_rows(spark, tmp_path):
    lake = Lake(spark, tmp_path)
    lake.to = str(tmp_path / "lake")
    lake.publish(*({"station": "plug", "x": x} for x in (-1, 1, 2, "off")), {"station": "lamp", "x": 9})
    lake.start(air=TableSettings(every=("1h",), expect={"positive": "x > 0"}))
    lake.run()
    lake.publish({"station": "plug", "later": 3})
    lake.run()
    for name, column, value, count in [
        ("air", "station", "plug", 4),
        ("air", "later", 3.0, 1),
        ("air", "_batch", 2, 1),
        ("air_rejected", "expectation", "positive", 1),
        ("air_1h", "key", "plug", 2),
    ]:
        path, filters, where = f"{lake.to}/{name}", [(column, "=", value)], f"{column} = {value!r}"
        table = DeltaTable(path)
        found = {
            "arrow": len(table.to_pyarrow_table(filters=filters)),
            "pandas": len(table.to_pandas(filters=filters)),
            "duckdb": len(duckdb.from_arrow(table.to_pyarrow_dataset()).filter(where)),
            "polars": len(pl.scan_delta(path).filter(pl.col(column) == value).collect()),
            "spark": len(read_table(spark, path).where(where).collect()),
        }
        assert found == dict.fromkeys(found, count), (name, where)


def test_the_guide_reads_no_replaced_file_and_old_versions_stay_readable(spark, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_deltalake("lake/air", pa.table({"station": ["a", "a", "b"], "no2": [40.0, 60.0, 1.0]}))
    DeltaTable("lake/air").delete("station = 'b'")
    (code,) = manual.blocks(manual.marked("how-to/store-and-chart.md", "spark"), "python")
    exec(code, names := {})
    assert names["means"].collect() == [("a", 50)]
    DeltaTable("lake/air").delete()
    assert [len(read_table(spark, "lake/air", version=one).collect()) for one in (0, None)] == [3, 0]


def test_what_cannot_be_read_is_refused_by_name(spark, tmp_path):
    write_deltalake(tmp_path / "parts", pa.table({"day": [1], "x": [1]}), partition_by="day")
    for name, version, reason in [
        ("parts", None, "partitioning"),
        ("parts", 7, "version 7"),
        ("none", None, "cannot read"),
    ]:
        with pytest.raises(SparkError, match=f"{name}.*{reason}"):
            read_table(spark, tmp_path / name, version=version)
    assert not (tmp_path / "none").exists()
