"""Names the features of a Delta table that a reader or writer of plain Parquet files would violate."""

import pyarrow as pa
from deltalake import DeltaTable

_READABLE = {"columnMapping", "deletionVectors", "timestampNtz", "v2Checkpoint", "vacuumProtocolCheck"}
_WRITABLE = {"appendOnly", "changeDataFeed", "checkConstraints", "generatedColumns", "identityColumns", "invariants"}
"""A protocol may list these features. The functions below check whether the table uses those that matter."""
_PROPERTIES = ("delta.constraints.", "delta.setTransactionRetentionDuration")
_COLUMN_RULES = ("delta.invariants", "delta.generationExpression", "delta.identity.start")


def unreadable_features(delta: DeltaTable) -> list[str]:
    listed, metadata = set(delta.protocol().reader_features or ()), delta.metadata()
    found = sorted(listed - _READABLE - {"variantType"})
    if metadata.configuration.get("delta.columnMapping.mode", "none") != "none":
        found.append("column mapping")
    if metadata.partition_columns:
        found.append("partitioning")
    if "deletionVectors" in listed:
        actions = pa.table(delta.get_add_actions())  # with `flatten`, it fails if only some files have a vector
        if "deletion_vector" in actions.column_names and actions["deletion_vector"].null_count < len(actions):
            found.append("deletion vectors (REORG TABLE ... APPLY (PURGE) removes them)")
    return found


def unwritable_features(delta: DeltaTable) -> list[str]:
    protocol = delta.protocol()
    found = sorted(set(protocol.writer_features or ()) - set(protocol.reader_features or ()) - _WRITABLE)
    found += [name for name in delta.metadata().configuration if name.startswith(_PROPERTIES)]
    for field in delta.schema().fields:
        rules = [one for one in _COLUMN_RULES if one in field.metadata] + ["NOT NULL"] * (not field.nullable)
        found += [f"{rule} on the column {field.name}" for rule in rules]
    return unreadable_features(delta) + found
