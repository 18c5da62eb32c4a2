"""Rewrites a file of a table without the rows of erased devices. It runs in the driver or on an executor.

It first reads only the columns that name the devices, and leaves a file without erased rows as it is.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from cluster.payloads.device_messages import FALLBACKS, FORWARDED_PUBLISHER, device_name, listed_name
from cluster.payloads.erasures import ErasedDevices
from cluster.spark.pipeline.arrays import Flags, Integers, distinct, integers
from cluster.spark.pipeline.columns import BATCH, DERIVED, RESCUED, TIME, Columns, Layout, Sources
from cluster.spark.pipeline.files import DataFile
from cluster.spark.pipeline.folder import Folder
from cluster.spark.pipeline.naming import distinct_attributes

SEARCHED_ROWS = 500_000  # the most rows whose naming columns are in memory at once
WHOLE_ROWS = 50_000  # the same for whole rows, and so the most in a row group of the new file

_PUBLISHER, _ACCEPTED = "_publisher", "_accepted"
_NEVER = np.iinfo(np.int64).min  # the time until which the rows of other devices are erased


class Found(NamedTuple):
    """The number of rows that one file has for one device, which an erasure request has named."""

    names: list[str]
    """The device's name by each of the keys of `ErasedDevices.untils_us`."""
    is_erased: bool  # False for its later readings
    has_own_windows: bool  # whether the rows are aggregated under the key that is erased
    rows: int


class Redacted(NamedTuple):
    file: DataFile
    found: list[Found]
    kept: DataFile | None
    """The new file, if the old one has both erased rows and others."""


class Redactor(NamedTuple):
    """Erases devices from the files of a table of rows, or of its rejected rows."""

    folder: Folder
    columns: Columns
    schema: pa.Schema  # of the same columns
    sources: Sources
    has_json: bool  # whether the attributes are in one column, as those of rejected rows are
    erased: ErasedDevices
    own: ErasedDevices
    """The erasure requests that identify devices by the table's key, and so also by the key of its aggregates."""
    has_fallback: bool
    only_searches: bool = False

    def redact(self, file: DataFile) -> Redacted:
        found, marks = [], [np.zeros(0, np.bool_)]
        with self.folder.open(file) as parquet:
            sources = self._naming_columns()
            wanted = {name.lower() for name in (*sources, TIME, _ACCEPTED, RESCUED)}
            stored = [name for name in parquet.schema_arrow.names if name.lower() in wanted]
            batch_rows = WHOLE_ROWS if self.has_json else SEARCHED_ROWS
            for batch in parquet.iter_batches(batch_rows, columns=stored, use_threads=False):
                is_erased, in_batch = self._search(self._conformed(batch), sources)
                marks.append(is_erased)
                found += in_batch
            is_kept = ~np.concatenate(marks)
            if self.only_searches or is_kept.all() or not is_kept.any():
                return Redacted(file, found, None)
            return Redacted(file, found, self.folder.write_groups(self._kept_rows(parquet, is_kept)))

    def _naming_columns(self) -> Sources:
        """Return the columns that may name a device, each with its attribute."""
        if self.has_json:
            return {name: name for name in ("attributes", _PUBLISHER)}
        by_attribute = Layout(self.columns, self.sources).by_attribute
        return {_PUBLISHER: _PUBLISHER} | {
            column: name
            for name in self._naming_attributes()
            for column in (by_attribute.get(name) or by_attribute.get(DERIVED + name, {})).values()
        }

    def _naming_attributes(self) -> set[str]:
        return {*FALLBACKS, FORWARDED_PUBLISHER}.union(*self.erased.untils_us)

    def _conformed(self, batch: pa.RecordBatch) -> pa.Table:
        """Cast a batch to the table's schema. Another program's file may differ in case or type, or lack columns."""
        stored = {name.lower(): batch[name] for name in batch.schema.names}
        for name in (TIME, _ACCEPTED, BATCH):
            stored.setdefault(name, pa.nulls(len(batch)))
        fields = [one for one in self.schema if one.name.lower() in stored]
        return pa.table({one.name: stored[one.name.lower()].cast(one.type, safe=False) for one in fields})

    def _search(self, rows: pa.Table, sources: Sources) -> tuple[Flags, list[Found]]:
        """Return which rows must be erased, and the row counts of each device that an erasure request names."""
        devices, device_of_row = self._devices(rows, sources)
        names = [self._names(one) for one in devices]
        untils_us = np.array([self._until_us(one) for one in names], np.int64)[device_of_row]
        accepted_us = integers(pc.coalesce(rows[_ACCEPTED], rows[TIME]))
        is_erased, found = accepted_us <= untils_us, []
        named = np.flatnonzero(untils_us > _NEVER)
        named = named[np.argsort(device_of_row[named], kind="stable")]
        for own in np.split(named, np.flatnonzero(np.diff(device_of_row[named])) + 1) if len(named) else ():
            device = device_of_row[own[0]]
            erased = int(is_erased[own].sum())
            with_windows = int((accepted_us[own] <= self._own_until_us(devices[device])).sum())
            found += [
                Found(names[device], True, True, with_windows),
                Found(names[device], True, False, erased - with_windows),
                Found(names[device], False, False, len(own) - erased),
            ]
        return is_erased, [one for one in found if one.rows]

    def _devices(self, rows: pa.Table, sources: Sources) -> tuple[list[dict[str, Any]], Integers]:
        """Return the distinct combinations of identifying attributes and publisher, and each row's index in them."""
        if not self.has_json:
            return distinct_attributes(rows, {_PUBLISHER, *self._naming_attributes()}, sources)
        combinations, indexes = distinct(rows, [name for name in sources if name in rows.column_names])
        names = self._naming_attributes()
        devices = [_decoded(one.get("attributes"), names) | {_PUBLISHER: one.get(_PUBLISHER)} for one in combinations]
        return devices, indexes

    def _names(self, device: dict[str, Any]) -> list[str]:
        return [listed_name(device, keys, device.get(_PUBLISHER) or "") for keys in self.erased.untils_us]

    def _until_us(self, names: list[str]) -> int:
        by_keys = zip(self.erased.untils_us.values(), names, strict=True)
        return max((untils_us.get(name, _NEVER) for untils_us, name in by_keys), default=_NEVER)

    def _own_until_us(self, device: dict[str, Any]) -> int:
        """A row without the attributes that name its device can be aggregated under an incomplete or empty key."""
        for keys, untils_us in self.own.untils_us.items():
            if device_name(device, keys if self.has_fallback else keys[-1:], fallback=self.has_fallback):
                return untils_us.get(listed_name(device, keys, ""), _NEVER)
        return _NEVER

    def _kept_rows(self, parquet: pq.ParquetFile, is_kept: Flags) -> Iterator[pa.Table]:
        """Yield the remaining rows without merging row groups, so that queries can still skip groups by statistics."""
        first = 0
        for group in range(parquet.num_row_groups):
            for batch in parquet.iter_batches(WHOLE_ROWS, [group], use_threads=False):
                if (own := is_kept[first : first + len(batch)]).any():
                    yield self._conformed(batch).filter(own)
                first += len(batch)


def _decoded(attributes: str | None, names: set[str]) -> dict[str, Any]:
    """Return some members of a JSON object."""
    try:
        members = msgspec.json.decode(attributes or "{}", type=dict[str, Any])
    except msgspec.DecodeError:  # another program's row, which is then named by its publisher
        return {}
    return {name: members[name] for name in names & members.keys()}
