"""Replaces the erased rows of a batch with placeholders. Readers skip these, and `purging.py` stores them.

A *placeholder* keeps a row's position in the log (KEPT), and is otherwise empty. Deleting the row instead would leave a
gap in the offsets, which a check of the log or a rebuild of its manifest would report as lost rows.

The first reading of a split message also stores the whole message (`wire/split.py`). If another of its readings is
erased, the row loses that copy.
"""

import sys
from collections.abc import Mapping
from typing import Final

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from cluster.output.devices import NAMING_COLUMNS, RowDevices
from cluster.output.evaluate import Truth
from cluster.output.payloads import texts_named
from cluster.output.rows import Row, fixed, table_of
from cluster.output.schema import NO_PUBLISHER
from cluster.payloads.erasures import ErasedDevices
from cluster.wire.content import CONTENT, content_attributes, take_content
from cluster.wire.split import READINGS, STORED_MARK

COLUMNS: Final = (*NAMING_COLUMNS, "time_accepted")
"""The columns that `redacted` needs."""
KEPT: Final = ("offset", "slot", "epoch", "time_accepted", "time_released")

_PLACEHOLDER: Final = Row(0, 0, NO_PUBLISHER, 0, 0, None, 0, 0, {}, [], [])


def redacted(rows: pa.RecordBatch, erased: ErasedDevices) -> pa.RecordBatch:
    """Return the rows with placeholders for the erased ones, or the same object if nothing in it is erased."""
    if not len(rows):
        return rows
    accepted_us, devices = rows["time_accepted"].view(pa.int64()).to_numpy(), RowDevices(rows)
    is_erased = np.zeros(len(rows), np.bool_)
    for keys, untils_us in erased.untils_us.items():
        names = devices.names(keys).dictionary_encode()
        name_untils_us = np.array([untils_us.get(name, -1) for name in names.dictionary.to_pylist()], np.int64)
        is_erased |= accepted_us <= name_untils_us[names.indices.to_numpy()]
    if is_erased.any():
        rows = _with_placeholders(rows, is_erased)
    return _without_split_messages(rows, erased)


def has_publication(rows: pa.RecordBatch | pa.Table) -> Truth:
    """Return a mask of the rows that are not placeholders."""
    return np.asarray(pc.not_equal(rows["publisher"], NO_PUBLISHER), np.bool_)


def _with_placeholders(rows: pa.RecordBatch, is_erased: Truth) -> pa.RecordBatch:
    (placeholder,) = table_of(0, [_PLACEHOLDER]).to_batches()
    sources = fixed(np.where(is_erased, len(rows), np.arange(len(rows))))
    columns = [
        column if name in KEPT else pa.concat_arrays([column, placeholder[name].cast(column.type)]).take(sources)
        for name, column in zip(rows.schema.names, rows.columns, strict=True)
    ]
    return pa.RecordBatch.from_arrays(columns, schema=rows.schema)


def _without_split_messages(rows: pa.RecordBatch, erased: ErasedDevices) -> pa.RecordBatch:
    has_message = pc.match_substring(texts_named(rows["strings"], CONTENT), STORED_MARK.decode()).fill_null(False)
    indexes = np.flatnonzero(has_message)
    found = rows.select(["strings", "publisher", "time_accepted"]).take(fixed(indexes))
    columns = found["strings"].to_pylist(), found["publisher"].to_pylist(), found[2].view(pa.int64()).to_pylist()
    changed: dict[int, Mapping[str, str]] = {}
    for index, entries, publisher, accepted_us in zip(indexes.tolist(), *columns, strict=True):
        content = take_content(others := dict(entries))
        message = content.split_message if content else None
        if content and message and _is_erased(message, erased, publisher, accepted_us):
            own = msgspec.structs.replace(content, split_message=None)
            changed[index] = content_attributes(own, sys.maxsize) | others
    if not changed:
        return rows
    strings, sources = rows["strings"], np.arange(len(rows))
    sources[list(changed)] = len(rows) + np.arange(len(changed))
    both = pa.concat_arrays([strings, pa.array([list(one.items()) for one in changed.values()], strings.type)])
    at = rows.schema.get_field_index("strings")
    return rows.set_column(at, rows.schema.field(at), both.take(fixed(sources)))


def _is_erased(message: Mapping[str, str], erased: ErasedDevices, publisher: str, accepted_us: int) -> bool:
    try:
        return READINGS in message and erased.covers(message, publisher, accepted_us)
    except KeyError, msgspec.DecodeError:  # an SDK client can put anything into a content
        return False
