"""Loads the waiting parts of imports (`ledger.py`) into a table, as batches like those from the log."""

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import accumulate

from msgspec.structs import replace
from pyspark.sql import SparkSession

from cluster.config.pipeline import TableSettings
from cluster.errors import SparkError
from cluster.output.reader import Log
from cluster.spark.columns import spark_schema
from cluster.spark.erased import is_erased
from cluster.spark.filters import RESULT_MARKS
from cluster.spark.pipeline import tuning
from cluster.spark.pipeline.columns import NUMBERS_MAX, Shape
from cluster.spark.pipeline.delta import ConflictError, Table
from cluster.spark.pipeline.erasing import without_erased
from cluster.spark.pipeline.ledger import Ledger, Part, is_missing, path_of, read_ledger, remove_parts, with_ledger
from cluster.spark.pipeline.loading import BatchLoader
from cluster.spark.pipeline.typed import Survey
from cluster.spark.storage import SparkStorage

STEP_PARTS = 1000  # the most parts in one batch


def load_parts(
    spark: SparkSession, loader: BatchLoader, log: Log, table: Table, settings: TableSettings, rows_max: int
) -> None:
    """Load the next parts with about `rows_max` rows, in one commit. The last batch's rejected rows must be committed.

    Raises:
        SparkError: Parts have been deleted. Their files are given up, so that they can be imported again.
    """
    ledger = read_ledger(table)
    counts = accumulate((one.rows for one in ledger.parts[:STEP_PARTS]), initial=0)
    parts = [one for one, before in zip(ledger.parts[:STEP_PARTS], counts, strict=False) if before < rows_max]
    if lost := {one.digest for one in parts if is_missing(table, one)}:
        _give_up(table, ledger, lost)
    old, count = table.state, sum(one.rows for one in parts)
    # Rows that were staged before an erasure may not have been in the table when it was applied.
    untils_us = [one.until_us for one in log.erasures.requests.values()] + [one.until_us for one in old.erased.values()]
    may_be_erased = max(untils_us, default=0) >= min(ledger.accepted_us[one.digest] for one in parts)
    tuning.limit_decoded_rows(spark, max(one.decoded_bytes // one.rows for one in parts))
    with _racing(table), SparkStorage(spark, table.lake) as storage:
        rows = storage.read([path_of(table, one.name) for one in parts], spark_schema())
        if may_be_erased:
            rows = without_erased(rows, old).where(~is_erased(log.erasures.devices))
        survey = None if may_be_erased else _survey(parts, settings)
        state, columns, files = loader.write(storage, table, settings, rows, table.columns, old, count, survey)
    accepted, rejected = state.rows - old.rows, state.rejected - old.rejected
    imports = replace(
        old.imports,
        waiting=old.imports.waiting - len(parts),
        rows=old.imports.rows + accepted,
        rejected=old.imports.rejected + rejected,
        left_out=old.imports.left_out + count - accepted - rejected,
    )
    table.add_columns(columns, replace(old, sources=state.sources))
    table.commit(replace(state, imports=imports), files)
    remove_parts(table, parts)


@contextmanager
def _racing(table: Table) -> Iterator[None]:
    """Turn a failure into ConflictError if another process has committed, which may have deleted the parts."""
    try:
        yield
    except Exception as error:  # Py4J's errors and Spark's have no common base class
        if table.is_latest():
            raise
        raise ConflictError(table.name) from error


def _survey(parts: list[Part], settings: TableSettings) -> Survey | None:
    """Return what the parts show about the rows that the table selects, or None if Spark must find that out."""
    shape = Shape()
    for name, maps in (item for one in parts for item in one.shape.items()):
        shape[name] = shape.get(name, set()) | maps
    if settings.selection != "true" or len(shape) > NUMBERS_MAX or not shape.keys().isdisjoint(RESULT_MARKS):
        return None
    return Survey(sum(one.rows for one in parts), True, shape)


def _give_up(table: Table, ledger: Ledger, digests: set[str]) -> None:
    """Raises ConflictError if another process has loaded the parts, and else SparkError."""
    known = {digest: at_us for digest, at_us in ledger.accepted_us.items() if digest not in digests}
    parts = [one for one in ledger.parts if one.digest not in digests]
    table.commit(with_ledger(table, replace(ledger, accepted_us=known, parts=parts)), [])
    raise SparkError(f"an import is incomplete, because files in {path_of(table, '')} were deleted; run it again")
