"""Converts rows of the matched output back to publications (MessagePack maps), without a Python object per value.

The attributes are grouped by type, because the output does not keep their order.
"""

from __future__ import annotations

from typing import Any

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from cluster.output.evaluate import COLUMNS, halves

_NIL, _FALSE, _FLOAT64, _UINT64, _INT64, _MAP16, _MAP32 = 0xC0, 0xC2, 0xCB, 0xCF, 0xD3, 0xDE, 0xDF
_NO_BYTES = pa.scalar(b"", pa.binary())


def payloads_of(batch: pa.RecordBatch) -> pa.BinaryArray:
    """Return each row's attributes as an encoded publication. The batch must have the columns in `COLUMNS`."""
    counts = np.zeros(len(batch), np.int64)
    parts = []
    for name in COLUMNS:
        column = batch.column(name)
        begins = column.offsets.to_numpy()
        first, count = int(begins[0]), int(begins[-1] - begins[0])
        if not count:
            continue
        counts += np.diff(begins)
        if name == "nulls":
            names, values = column.values.slice(first, count), _tagged(_NIL, np.zeros((count, 0), np.uint8))
        else:
            names, values = column.keys.slice(first, count), _values(name, column.items.slice(first, count))
        entries = pc.binary_join_element_wise(_texts(names), values, _NO_BYTES)
        parts.append(pc.binary_join(pa.ListArray.from_arrays(begins - first, entries), _NO_BYTES))
    head = _tagged(_MAP16, counts.astype(">u2")) if counts.max() < 1 << 16 else _tagged(_MAP32, counts.astype(">u4"))
    return pc.binary_join_element_wise(head, *parts, _NO_BYTES)


def _values(column: str, values: pa.Array) -> pa.BinaryArray:
    if column == "strings":
        return _texts(values)
    if column == "numbers":
        return _tagged(_FLOAT64, values.to_numpy().astype(">f8"))
    if column == "flags":
        return _tagged(_FALSE + values.to_numpy(zero_copy_only=False), np.zeros((len(values), 0), np.uint8))
    low, high = halves(values).T
    return _tagged(np.where(high, _INT64, _UINT64), low.astype(">u8"))


def _texts(texts: pa.Array) -> pa.BinaryArray:
    """Encode strings, each distinct one once."""
    coded = texts.dictionary_encode()
    return pa.array(map(msgspec.msgpack.encode, coded.dictionary.to_pylist()), pa.binary()).take(coded.indices)


def _tagged(tags: Any, values: np.ndarray[Any, Any]) -> pa.BinaryArray:
    """Prefix each of the values, which have a fixed size, with its type byte."""
    count, size = len(values), 1 + values.nbytes // len(values)
    encoded = np.empty((count, size), np.uint8)
    encoded[:, 0] = tags
    encoded[:, 1:] = values.view(np.uint8).reshape(count, size - 1)
    ends = np.arange(0, size * count + 1, size, dtype=np.int32)
    return pa.Array.from_buffers(pa.binary(), count, [None, pa.py_buffer(ends), pa.py_buffer(encoded)])
