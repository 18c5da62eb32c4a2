"""Erases devices from a table, its rejected rows and its aggregates.

The requests are stored beside the log, whose readers keep the erased readings out of later batches. A table applies
all requests that its state does not list in one pass, which rewrites the files that have erased rows
(`redacting.py`). The files of a large table are divided among Spark's executors.

If the aggregates are keyed by the device, they lose all of its windows, and only those with its later readings are
computed again. Otherwise, all windows in the times of the rewritten files are.

Releases up to 0.26 stored one request per device in the lake's folder ERASED. These apply only to the tables. An empty
file `TABLE-REQUEST` beside such a request exempts a table, which belongs to another cluster.
"""

import contextlib
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial

import msgspec
from msgspec.structs import replace
from pyspark.sql import DataFrame, SparkSession

from cluster.config.pipeline import ERASED, PERIODS, REJECTED_SUFFIX, TableSettings, aggregate_name
from cluster.messages.erasures import ErasureRequest
from cluster.output.reader import Log
from cluster.payloads.erasures import ErasedDevices
from cluster.spark.erased import is_erased
from cluster.spark.pipeline import aggregates
from cluster.spark.pipeline.delta import ForeignTableError, Table
from cluster.spark.pipeline.distributing import on_executors, usable_tasks
from cluster.spark.pipeline.files import DataFile, chunks_of, rows_in
from cluster.spark.pipeline.redacting import Redacted, Redactor
from cluster.spark.pipeline.state import Erasure, State, with_changes

STEP_ROWS = 20_000_000
"""About how many rows one commit covers. The other tables can load between two such steps."""
TASK_ROWS = 2_000_000
"""A step gets one task for each of this many rows. Fewer are rewritten before an executor has started Python."""
ABSENT_MAX = 20  # the limit of `Erasure.absent`


def pending_erasures(table: Table, log: Log) -> list[str]:
    """Return the names of the requests that a table has yet to apply."""
    in_lake = table.lake.names(ERASED)
    of_lake = [name for name in in_lake if name[0].isdigit() and f"{table.name}-{name}" not in in_lake]
    return [name for name in (*of_lake, *log.erasures.requests) if name not in table.state.erased]


def has_lake_erasures(state: State) -> bool:
    return any(one.device for one in state.erased.values())


def without_erased(rows: DataFrame, state: State) -> DataFrame:
    """Apply the requests from the lake to rows of the log, whose readers do not know them."""
    erased = ErasedDevices(_request_of(one) for one in state.erased.values() if one.device)
    return rows.where(~is_erased(erased)) if erased else rows


def _request_of(erasure: Erasure) -> ErasureRequest:
    return ErasureRequest((erasure.device,), erasure.keys, erasure.until_us)


def aggregates_of(open_table: Callable[[str], Table], name: str) -> list[Table]:
    """Return all aggregates of a table, also those that its `every` setting no longer lists."""
    targets = []
    for one in (open_table(aggregate_name(name, period)) for period in PERIODS):
        with contextlib.suppress(ForeignTableError):
            if one.refresh() and "key" not in one.state.definition:  # only a table of rows records a key
                targets.append(one)
    return targets


def erase(
    spark: SparkSession,
    open_table: Callable[[str], Table],
    table: Table,
    settings: TableSettings,
    log: Log,
    names: Sequence[str],
) -> Iterator[int]:
    """Apply the requests with these names in steps, and yield the rows that each has read. It can be repeated."""
    of_log = log.erasures.requests
    of_lake = {
        name: msgspec.json.decode(table.lake.read(f"{ERASED}/{name}"), type=Erasure)
        for name in names
        if name not in of_log
    }
    requests = {name: _request_of(of_lake[name]) if name in of_lake else of_log[name] for name in names}
    erasing = _Pass(spark, table, settings, list(requests.values()))
    for owner in (table, open_table(table.name + REJECTED_SUFFIX)):
        for files in chunks_of(owner.files(), STEP_ROWS) if owner.exists else ():
            erasing.erase_in(owner, files)
            yield rows_in(files)
    if keys := erasing.own_keys:
        for target in aggregates_of(open_table, table.name):
            aggregates.erase(target, keys)
    applied = {
        name: erasing.result(one, of_lake[name].device if name in of_lake else "") for name, one in requests.items()
    }
    # One commit marks the requests as applied, and makes the aggregates read the devices' later readings again.
    state = erasing.with_later_readings(table.state)
    table.commit(replace(state, erased=state.erased | applied), [])


class _Pass:
    """Rewrites the files of a table and of its rejected rows, and remembers what it has found."""

    def __init__(
        self, spark: SparkSession, table: Table, settings: TableSettings, requests: list[ErasureRequest]
    ) -> None:
        self._spark = spark
        self._table = table
        self._has_fallback = settings.fallback is not False
        self._erased = ErasedDevices(requests)
        self._own = ErasedDevices(one for one in requests if ", ".join(one.keys) == table.state.definition["key"])
        """The requests that name their devices as the aggregates do."""
        self._counts: defaultdict[tuple[str, ...], Counter[str]] = defaultdict(Counter)  # erased rows by keys and name
        self._later_keys: set[str] = set()  # the erased keys that have later readings
        self._later_times_us: set[tuple[int, int]] = set()  # the ranges of the files with those readings

    @property
    def own_keys(self) -> list[str]:
        """The keys whose windows must be deleted."""
        return [name for untils_us in self._own.untils_us.values() for name in untils_us]

    def erase_in(self, owner: Table, files: list[DataFile]) -> None:
        results = self._redact(owner, files)
        if changed := [one for one in results if any(rows.is_erased for rows in one.found)]:
            shared = [one for one in changed if any(rows.is_erased and not rows.has_own_windows for rows in one.found)]
            shared_times_us = sorted({one.file.times_us for one in shared})
            state = with_changes(owner.state, shared_times_us) if owner is self._table else owner.state
            owner.commit(state, [one.kept for one in changed if one.kept], [one.file for one in changed])
        for file, found, _ in results:
            for one in found:
                for keys, name in zip(self._erased.untils_us, one.names, strict=True):
                    if one.is_erased:
                        self._counts[keys][name] += one.rows
                    elif owner is self._table and name in self._own.untils_us.get(keys, ()):
                        self._later_keys.add(name)
                        self._later_times_us.add(file.times_us)

    def with_later_readings(self, state: State) -> State:
        if not self._later_keys:
            return state
        firsts_us, lasts_us = zip(*self._later_times_us, strict=True)
        return with_changes(state, [(min(firsts_us), max(lasts_us))], sorted(self._later_keys))

    def result(self, request: ErasureRequest, device: str) -> Erasure:
        counts = self._counts[request.keys]
        absent = tuple(name for name in request.devices if not counts[name])[:ABSENT_MAX]
        return Erasure(device, request.keys, request.until_us, sum(counts[name] for name in request.devices), absent)

    def _redact(self, owner: Table, files: list[DataFile]) -> list[Redacted]:
        redactor = Redactor(
            owner.for_executors(),
            owner.columns,
            owner.arrow_schema(),
            owner.state.sources,
            has_json=owner is not self._table,
            erased=self._erased,
            own=self._own,
            has_fallback=self._has_fallback,
            only_searches=owner.is_append_only,  # the commit would fail in each round, and leave the new files behind
        )
        tasks = usable_tasks(self._spark, min(rows_in(files) // TASK_ROWS, len(files)))
        if tasks == 1:
            return _redact_each(redactor, files)
        parts = [files[first::tasks] for first in range(tasks)]
        results = on_executors(self._spark, partial(_redact_each, redactor), parts, list[Redacted])
        return [one for part in results for one in part]


def _redact_each(redactor: Redactor, files: list[DataFile]) -> list[Redacted]:
    return [redactor.redact(one) for one in files]
