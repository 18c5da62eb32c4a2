"""The pipeline and the jobs delete no file that another program has put into a table's folder."""

import os
import uuid
from pathlib import Path
from unittest.mock import MagicMock

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from cluster.errors import SparkError
from cluster.output.disk import LocalDisk
from cluster.spark.jobs import tables
from cluster.spark.pipeline.columns import FIXED
from cluster.spark.pipeline.delta import Table
from cluster.spark.pipeline.files import DataFile
from cluster.spark.pipeline.state import State

PART = f"part-00000-{uuid.UUID(int=1)}-c000.zstd.parquet"
OWN = "data-0123456789abcdef"
OTHERS = ["export.csv", "year=2025/old.parquet", PART, f"data-2025/{PART}", f"{OWN}/notes.txt"]
STATE = State(generation="a", definition={})


def old_file(path: Path) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    pq.write_table(pa.table({"mine": [1]}), path)
    os.utime(path, (1e9, 1e9))
    return path


@pytest.mark.parametrize("name", [*OTHERS, f"{OWN}/{PART}"])  # the last is of a table that has lost its log
def test_a_new_table_refuses_a_folder_with_files(tmp_path, name):
    old_file(tmp_path / "air" / name)
    table = Table(LocalDisk(tmp_path), "air")
    with pytest.raises(SparkError, match=f"such as {name}, but no Delta table; move them"):
        table.reset(FIXED, STATE)
    assert not table.refresh()


def test_a_new_table_accepts_its_interrupted_first_commit_and_its_pending_files(tmp_path):
    old_file(tmp_path / "air" / "_delta_log" / f"{0:020}.json#1")
    old_file(tmp_path / "air" / OWN / PART)
    table = Table(LocalDisk(tmp_path), "air")
    table.reset(FIXED, STATE, [DataFile(f"{OWN}/{PART}", 1, 1, 0, (0, 0), (0, 0))])
    assert table.refresh()


def test_a_rebuild_and_the_vacuum_delete_only_the_tables_files(tmp_path):
    table = Table(LocalDisk(tmp_path), "air")
    table.reset(FIXED, STATE)
    others = [old_file(tmp_path / "air" / name) for name in OTHERS]
    own = [old_file(tmp_path / "air" / OWN / name) for name in (PART, f"_temporary/0/{PART}")]
    table.reset(FIXED, STATE)
    table.vacuum()
    assert [path for path in others + own if path.exists()] == others


@pytest.mark.parametrize("name", [*OTHERS, ""])
def test_a_batch_job_does_not_replace_other_files(tmp_path, name):
    path = old_file(tmp_path / "clients" / name)
    with pytest.raises(SparkError, match="is no result of this job"):
        tables.write(tables.FinishedTable(tables.Table("clients", ("client",)), MagicMock()), tmp_path)
    assert path.exists()
