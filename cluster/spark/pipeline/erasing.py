"""Erases devices from a table, its rejected rows and its aggregates.

The requests are stored beside the log, whose readers keep the erased readings out of later batches. A table applies
all requests that its state does not list in one pass. For each group of files, one Spark job reads the columns that
name the devices, and another rewrites the files that have erased rows.

If the aggregates are keyed by the device, they lose all of its windows, and only those with its later readings are
computed again. Otherwise, all windows in the times of the rewritten files are.

Releases up to 0.26 stored one request per device in the lake's folder ERASED. These apply only to the tables. An empty
file `TABLE-REQUEST` beside such a request exempts a table, which belongs to another cluster.
"""

import contextlib
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import PurePosixPath
from typing import NamedTuple
from urllib.parse import unquote

import msgspec
from msgspec.structs import replace
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F

from cluster.config.pipeline import ERASED, PERIODS, REJECTED_SUFFIX, TableSettings, aggregate_name
from cluster.messages.erasures import ErasureRequest
from cluster.output.reader import Log
from cluster.payloads.device_messages import FALLBACKS
from cluster.payloads.erasures import FORWARDED_PUBLISHER, ErasedDevices
from cluster.spark.attributes import any_of
from cluster.spark.devices import device_name, name_part
from cluster.spark.erased import is_erased, is_named, listed_name
from cluster.spark.pipeline import aggregates
from cluster.spark.pipeline.delta import ForeignTableError, Table
from cluster.spark.pipeline.files import DataFile, chunks_of, rows_in
from cluster.spark.pipeline.restoring import KEPT, restored_names, restored_rejected
from cluster.spark.pipeline.state import Erasure, State, with_changes
from cluster.spark.pipeline.tuning import INTERPRETED_ROWS, fuse, tune
from cluster.spark.storage import SparkStorage

STEP_ROWS = 20_000_000
"""About how many rows one pair of Spark jobs covers. The other tables can load between two such steps."""
ABSENT_MAX = 20  # the limit of `Erasure.absent`

_STORED_ROW, _FILE = f"{KEPT}row", f"{KEPT}file"  # these columns pass unchanged through `restoring.py`
_WHOLE_FILES = dict.fromkeys(("spark.sql.files.maxPartitionBytes", "spark.sql.files.openCostInBytes"), str(2**40))
"""With these settings, each file is one task. Packing files together would widen their ranges of time."""


class _Found(NamedTuple):
    """Some rows of one file that belong to a device of the requests."""

    file: DataFile
    names: dict[tuple[str, ...], str]  # the device's name, by the keys of the requests
    is_erased: bool  # False for its later readings
    has_own_windows: bool  # whether the rows are aggregated under the key that is erased
    rows: int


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
        tune(self._spark, rows_in(files))
        fuse(self._spark, owner is self._table and rows_in(files) > INTERPRETED_ROWS)
        with SparkStorage(self._spark, owner.lake) as storage:
            found = self._search(storage, owner, files)
            erased = [one for one in found if one.is_erased]
            if replaced := list(dict.fromkeys(one.file for one in erased)):
                owner.check(deletes=True)
                with _configured(self._spark, _WHOLE_FILES):
                    kept = self._read(storage, owner, replaced).where(~is_erased(self._erased))
                    rewritten = owner.write(storage, kept.select(f"`{_STORED_ROW}`.*"))
                shared_times_us = sorted({one.file.times_us for one in erased if not one.has_own_windows})
                state = with_changes(owner.state, shared_times_us) if owner is self._table else owner.state
                owner.commit(state, rewritten, replaced)
        for one in found:
            for keys, name in one.names.items():
                if one.is_erased:
                    self._counts[keys][name] += one.rows
                elif owner is self._table and name in self._own.untils_us.get(keys, ()):
                    self._later_keys.add(name)
                    self._later_times_us.add(one.file.times_us)

    def with_later_readings(self, state: State) -> State:
        if not self._later_keys:
            return state
        firsts_us, lasts_us = zip(*self._later_times_us, strict=True)
        return with_changes(state, [(min(firsts_us), max(lasts_us))], sorted(self._later_keys))

    def result(self, request: ErasureRequest, device: str) -> Erasure:
        counts = self._counts[request.keys]
        absent = tuple(name for name in request.devices if not counts[name])[:ABSENT_MAX]
        return Erasure(device, request.keys, request.until_us, sum(counts[name] for name in request.devices), absent)

    def _search(self, storage: SparkStorage, owner: Table, files: list[DataFile]) -> list[_Found]:
        all_keys = list(self._erased.untils_us)
        rows = self._read(storage, owner, files, with_file=True).where(is_named(self._erased))
        names = F.array(*map(listed_name, all_keys))
        groups = rows.groupBy(f"`{_FILE}`", names, is_erased(self._erased), self._has_own_windows()).count()
        by_name: defaultdict[str, list[DataFile]] = defaultdict(list)  # other programs may reuse a name in a folder
        for file in files:
            by_name[PurePosixPath(file.path).name].append(file)
        return [
            _Found(file, dict(zip(all_keys, names, strict=True)), *rest)
            for uri, names, *rest in groups.collect()
            for file in by_name[unquote(uri.rpartition("/")[2])]
        ]

    def _has_own_windows(self) -> Column:
        """A row without the attributes that name its device can be aggregated under an incomplete or empty key."""
        has_name = (
            device_name(keys).isNotNull() if self._has_fallback else F.coalesce(name_part(keys[-1]) != "", F.lit(False))
            for keys in self._own.untils_us
        )
        return is_erased(self._own) & any_of(list(has_name))

    def _read(
        self, storage: SparkStorage, owner: Table, files: list[DataFile], *, with_file: bool = False
    ) -> DataFrame:
        """Return the rows with what `listed_name` needs of the log's columns, and the stored row or the file's URI."""
        stored = owner.read(storage, files, owner.columns_in(files))
        kept = F.input_file_name().alias(_FILE) if with_file else F.struct("*").alias(_STORED_ROW)
        if owner is not self._table:
            return restored_rejected(stored.select("*", kept), self._table.state)
        attributes = {*FALLBACKS, FORWARDED_PUBLISHER}.union(*self._erased.untils_us)
        return stored.select(kept, *restored_names(stored, owner.columns, owner.state, attributes))


@contextlib.contextmanager
def _configured(spark: SparkSession, settings: Mapping[str, str]) -> Iterator[None]:
    before = {name: spark.conf.get(name) for name in settings}
    try:
        for name, value in settings.items():
            spark.conf.set(name, value)
        yield
    finally:
        for name, former in before.items():
            spark.conf.set(name, str(former))
