"""A table's state and features after other programs have worked on it."""

import json
import os
from datetime import UTC, datetime

import pyarrow as pa
import pytest
from deltalake import DeltaTable, write_deltalake
from msgspec.structs import replace

from cluster.errors import SparkError
from cluster.output.disk import LocalDisk
from cluster.spark.pipeline.columns import FIXED
from cluster.spark.pipeline.delta import COPIES, ConflictError, Table
from cluster.spark.pipeline.state import State

pytestmark = pytest.mark.full


def append(table, number):
    rows = pa.table({"time": [datetime.fromtimestamp(number, UTC)], "_batch": [number], "x": [float(number)]})
    table.commit(replace(table.state, batch=number), [table.write_arrow(rows)])


@pytest.fixture
def table(tmp_path):
    table = Table(LocalDisk(tmp_path), "air")
    table.reset(FIXED | {"x": "double"}, State(generation="a", definition={}))
    append(table, 1)
    append(table, 2)
    return table


@pytest.fixture
def other(table, tmp_path):
    return DeltaTable(tmp_path / "air")


def test_the_state_survives_restore_vacuum_and_log_cleanup(table, other, tmp_path):
    other.restore(1)
    other.vacuum(0, dry_run=False, enforce_retention_duration=False, full=True)
    other.create_checkpoint()
    for path in tmp_path.rglob("*"):
        os.utime(path, (1e9, 1e9))
    other.cleanup_metadata()
    assert not (tmp_path / "air" / "_delta_log" / f"{3:020}.json").exists()
    with pytest.raises(ConflictError):  # no file prevents a second version 3
        append(table, 3)
    table.refresh()
    assert (table.state.batch, table.changed_ranges()) == (2, [(-(2**63), 2**63 - 1)])
    table.vacuum()
    assert len(table.lake.names(f"air/{COPIES}")) == 1
    assert Table(table.lake, "air").refresh()


def test_only_changes_of_data_count_and_only_where_they_are(table, other):
    other.update({"x": "7"}, predicate="x = 2")
    table.refresh()
    assert table.changed_ranges() == [(2_000_000, 2_000_999)]
    append(table, 3)
    other.update_incremental()
    other.optimize.compact()
    table.refresh()
    assert (table.is_foreign, table.changed_ranges()) == (True, [])


def by_hand(other, *actions):
    with open(f"{other.table_uri.removeprefix('file://')}/_delta_log/{other.version() + 1:020}.json", "x") as commit:
        commit.write("\n".join(map(json.dumps, actions)))


def with_vector(other):
    other.alter.set_table_properties({"delta.enableDeletionVectors": "true"})
    vector = {"storageType": "u", "pathOrInlineDv": "0" * 20, "offset": 1, "sizeInBytes": 34, "cardinality": 1}
    file = {"path": "a.parquet", "partitionValues": {}, "size": 1, "modificationTime": 0, "dataChange": True}
    by_hand(other, {"add": file | {"deletionVector": vector}})


def overwritten(other, nullable=True, **how):
    rows = pa.table({"x": [1], "y": [1]}, pa.schema([pa.field("x", "int64", nullable), ("y", "int64")]))
    write_deltalake(other, rows, mode="overwrite", schema_mode="overwrite", **how)


def with_mapping(other):
    schema = json.loads(other.schema().to_json())
    for number, one in enumerate(schema["fields"], 1):
        one["metadata"] = {"delta.columnMapping.id": number, "delta.columnMapping.physicalName": one["name"]}
    metadata = {"id": other.metadata().id, "format": {"provider": "parquet", "options": {}}, "partitionColumns": []}
    metadata |= {"schemaString": json.dumps(schema), "configuration": {"delta.columnMapping.mode": "name"}}
    by_hand(other, {"protocol": {"minReaderVersion": 2, "minWriterVersion": 5}}, {"metaData": metadata})


FEATURES = {
    "constraints.positive": lambda other: other.alter.add_constraint({"positive": "x > 0"}),
    "deletion vectors": with_vector,
    "column mapping": with_mapping,
    "partitioning": lambda other: overwritten(other, partition_by="x"),
    "NOT NULL on the column x": lambda other: overwritten(other, nullable=False),
    "future": lambda other: by_hand(
        other, {"protocol": {"minReaderVersion": 1, "minWriterVersion": 7, "writerFeatures": ["future"]}}
    ),
}


@pytest.mark.parametrize("name", FEATURES)
def test_an_unsupported_feature_is_named(table, other, name):
    FEATURES[name](other)
    table.refresh()
    with pytest.raises(SparkError, match=f"table air uses .*{name}"):
        table.commit(table.state, [])


@pytest.mark.parametrize("name", ["enableChangeDataFeed", "enableDeletionVectors", "appendOnly"])
def test_a_supported_feature_is_honoured(table, other, name):
    other.alter.set_table_properties({f"delta.{name}": "true"})
    table.refresh()
    assert len(table.files()) == 2
    append(table, 3)
    assert sorted(pa.table(table.delta.scan())["x"].to_pylist()) == [1, 2, 3]
    if name == "enableChangeDataFeed":
        assert pa.table(table.delta.load_cdf(table.version))["x"].to_pylist() == [3]
    if name == "appendOnly":
        with pytest.raises(SparkError, match=name):
            table.commit(table.state, [], table.files())


def test_the_retention_of_versions_decides_what_the_vacuum_deletes(table, tmp_path):
    file = table.write_arrow(pa.table({"time": [0], "_batch": [0]}))
    os.utime(path := tmp_path / "air" / file.path, (file.written_ms / 1000 - 7200,) * 2)
    for retention_s, remains in ((86_400, True), (None, True), (3600, False)):
        table.configure(retention_s)
        table.vacuum()
        assert path.exists() == remains
    assert table.delta.protocol()[:2] == (1, 2)


@pytest.mark.parametrize("value", ["90 days", "INTERVAL 90 DAYS", "interval 12 weeks 5 days 24 hours"])
def test_a_retention_in_another_form_of_spark_is_honoured(table, other, tmp_path, value):
    paths = []
    for days in (89, 91):
        file = table.write_arrow(pa.table({"time": [0], "_batch": [0]}))
        paths.append(tmp_path / "air" / file.path)
        os.utime(paths[-1], (file.written_ms / 1000 - days * 86_400,) * 2)
    names = ("delta.deletedFileRetentionDuration", "delta.logRetentionDuration")
    other.alter.set_table_properties(dict.fromkeys(names, value))
    table.refresh()
    table.vacuum()
    table.configure(None)
    table.vacuum()
    assert [one.exists() for one in paths] == [True, False]
    assert {table.delta.metadata().configuration[name] for name in names} == {"interval 7776000 seconds"}


def test_a_retention_that_is_no_duration_is_an_error(table, other):
    other.alter.set_table_properties({"delta.logRetentionDuration": "for ever"})
    table.refresh()
    with pytest.raises(SparkError, match="logRetentionDuration is 'for ever'"):
        table.vacuum()
