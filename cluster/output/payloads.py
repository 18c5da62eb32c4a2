"""Converts rows of the matched output back to publications (MessagePack maps), without a Python object per value.

The attributes are grouped by type, because the output does not keep their order.
"""

import re
from collections.abc import Iterable
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from cluster.output.evaluate import COLUMNS, halves
from cluster.output.rows import fixed
from cluster.wire.content import ABOUT_HEADS, CONTENT, UNSTORED, about_of, mark_text, take_content
from cluster.wire.results import PER_SEPARATOR, PUBLISHER_PREFIX

# The type bytes of MessagePack. True is _FALSE + 1.
_NIL, _FALSE, _FLOAT64, _UINT64, _INT64, _MAP16, _MAP32 = 0xC0, 0xC2, 0xCB, 0xCF, 0xD3, 0xDE, 0xDF
_NO_BYTES = pa.scalar(b"", pa.binary())


def payloads_of(batch: pa.RecordBatch) -> pa.BinaryArray:
    """Return each row's attributes as an encoded publication. The batch must have the columns in `COLUMNS`."""
    counts = np.zeros(len(batch), np.int64)
    parts = []
    # `has_content` expects the original payload as the first attribute, so the column that starts with it goes first.
    has_contents = CONTENT in batch.column("strings").keys.unique().to_pylist()
    for name in sorted(COLUMNS, key="strings".__ne__) if has_contents else COLUMNS:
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


def lack_payloads(batch: pa.RecordBatch) -> pa.BooleanArray:
    """Return `exit_point.matched.lacks_payload` for each row. The batch must have `publisher` and `strings`."""
    strings = batch.column("strings")
    has_topic = texts_named(strings, "topic").is_valid()
    is_marked = pc.starts_with(texts_named(strings, CONTENT), UNSTORED)  # null for a row without a content
    is_own = pc.starts_with(batch.column("publisher").cast(pa.string()), PUBLISHER_PREFIX)
    return pc.and_not(pc.coalesce(is_marked, has_topic), is_own)


def texts_named(strings: pa.MapArray, name: str) -> pa.Array:
    """Return each row's value of this name, or null. This is faster than `map_lookup`, and accepts dictionaries."""
    begins = strings.offsets.to_numpy()
    first, count = int(begins[0]), int(begins[-1] - begins[0])
    found = first + np.flatnonzero(pc.equal(strings.keys.slice(first, count), name).to_numpy(zero_copy_only=False))
    entries = np.full(len(strings), -1)
    entries[np.searchsorted(begins, found, "right") - 1] = found
    return strings.items.take(fixed(entries, valid=entries >= 0)).cast(pa.string())


def original_payload(strings: Iterable[tuple[str, str]]) -> bytes | None:
    """Return the original payload in a row's `strings` entries, or None if it is not stored."""
    content = take_content(dict(strings))
    return None if content is None else content.payload


def original_payloads(strings: pa.MapArray) -> pa.BinaryArray:
    """Return the original payload of each row of the column `strings`, or null where it is not stored."""
    texts = pc.map_lookup(strings, CONTENT, "first").to_pylist()
    return pa.array([original_payload([(CONTENT, text)]) if text else None for text in texts], pa.binary())


def without_payloads(strings: pa.MapArray) -> pa.MapArray:
    """Return the column `strings` without payloads. A message that may be no reading keeps its mark (`About`)."""
    # An entry that starts with PER_SEPARATOR belongs to a rule's result, and is not a payload.
    is_payload = pc.and_not(pc.equal(strings.keys, CONTENT), pc.starts_with(strings.items, PER_SEPARATOR))
    if not is_payload.true_count:
        return strings
    items = strings.items
    is_marked = pc.and_(is_payload, pc.match_substring_regex(items, f"^.(?:{'|'.join(map(re.escape, ABOUT_HEADS))})"))
    if is_marked.true_count:
        marks = [mark_text(about_of({CONTENT: one})) for one in items.filter(is_marked).to_pylist()]
        items = pc.replace_with_mask(items, is_marked, pa.array(marks, items.type))
    kept = np.flatnonzero(~pc.and_not(is_payload, is_marked).to_numpy(zero_copy_only=False))
    begins = np.searchsorted(kept, strings.offsets.to_numpy()).astype(np.int32)
    return pa.MapArray.from_arrays(begins, strings.keys.take(kept), items.take(kept), type=strings.type)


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
