"""Lossless conversion between Python rows and Arrow tables.

Columns are built from raw buffers, because pyarrow's own conversion parses decimals as text and imports pandas.
"""

from array import array
from collections.abc import Callable, Iterable, Mapping, Sequence, Sized
from decimal import Decimal
from functools import partial
from itertools import chain, compress, repeat
from operator import methodcaller
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from cluster.output.schema import INTEGER, SCHEMA
from cluster.wire.results import PER_ATTRIBUTE

Value = bool | int | float | str | None

_INT64 = pa.int64()
_values_of = methodcaller("values")


class Row(NamedTuple):
    """One publication in the matched output; see `schema.py`. Times are Unix microseconds."""

    offset: int
    epoch: int
    publisher: str
    instance: int
    sequence: int
    time_published_us: int | None
    time_accepted_us: int
    time_released_us: int
    attributes: Mapping[str, Value]
    subscriptions: Sequence[int]
    """The matching subscription ids in ascending order."""
    clients: list[str]


def table_of(slot: int, rows: Iterable[Row]) -> pa.Table:
    """Build an Arrow table from one exit point's output rows, given in offset order."""
    columns = list(zip(*rows, strict=True)) or [()] * len(Row._fields)
    offset, epoch, publisher, instance, sequence, published, accepted, released, attributes, matches, clients = columns
    arrays = {
        "offset": fixed(offset),
        "slot": fixed(np.full(len(offset), slot), np.int32, pa.int32()),
        "epoch": fixed(epoch),
        "publisher": strings(publisher),
        "instance": decimals(instance),
        "sequence": fixed(sequence),
        "time_published": times([time or 0 for time in published], [time is not None for time in published]),
        "time_accepted": times(accepted),
        "time_released": times(released),
        **attribute_columns(attributes),
        "subscriptions": lists("subscriptions", _begins(matches), fixed(list(chain.from_iterable(matches)))),
        "clients": lists("clients", _begins(clients), strings(list(chain.from_iterable(clients)))),
    }
    return pa.Table.from_arrays([arrays[name] for name in SCHEMA.names], schema=SCHEMA)


def attribute_columns(rows: Sequence[Mapping[str, Value]]) -> dict[str, pa.Array]:
    """Sort the rows' attributes by type into the five attribute columns, with no Python loop over the values."""
    begins = _begins(rows)
    names = strings(list(chain.from_iterable(rows)))
    values = list(chain.from_iterable(map(_values_of, rows)))
    kinds = np.frombuffer(bytes(map(_KINDS.get, map(type, values), repeat(_NULL))), np.uint8)
    columns = {}
    for kind, (name, convert) in enumerate(_CONVERSIONS):
        chosen = kinds == kind
        at = np.flatnonzero(chosen)
        kind_begins, kind_names = np.searchsorted(at, begins), names.take(fixed(at))
        if convert is None:
            columns[name] = lists(name, kind_begins, kind_names)
        else:
            items = convert(list(compress(values, chosen.tobytes())) if len(at) else [])
            offsets = fixed(kind_begins, np.int32, pa.int32())
            columns[name] = pa.MapArray.from_arrays(offsets, kind_names, items, type=SCHEMA.field(name).type)
    return columns


def _begins(items: Sequence[Sized]) -> Any:
    """Return where each item begins if they are concatenated, and where the last one ends."""
    begins = np.zeros(len(items) + 1, np.int32)
    np.cumsum(np.fromiter(map(len, items), np.int32, len(items)), out=begins[1:])
    return begins


def times(values: Any, valid: Any = None) -> pa.Array:
    """Build an Arrow array of times from Unix microseconds. `valid` marks the non-null values."""
    return fixed(values, np.int64, SCHEMA.field("time_accepted").type, valid)


def fixed(values: Any, kind: Any = np.int64, arrow: pa.DataType = _INT64, valid: Any = None) -> pa.Array:
    """Build an Arrow array of fixed-width numbers. `valid` marks the non-null values."""
    bits = None if valid is None or np.all(valid) else pa.py_buffer(_bits(valid))
    return pa.Array.from_buffers(arrow, len(values), [bits, pa.py_buffer(np.asarray(values, kind).tobytes())])


def _bits(values: Any) -> bytes:
    return np.packbits(np.asarray(values, np.bool_), bitorder="little").tobytes()


def flags(values: Any) -> pa.Array:
    return pa.Array.from_buffers(pa.bool_(), len(values), [None, pa.py_buffer(_bits(values))])


def strings(values: Sequence[str]) -> pa.Array:
    text = "".join(values)
    begins = _begins(values if text.isascii() else list(map(str.encode, values)))
    return pa.Array.from_buffers(pa.string(), len(values), [None, pa.py_buffer(begins), pa.py_buffer(text.encode())])


def lists(name: str, begins: Any, values: pa.Array) -> pa.Array:
    """Build the list column `name`. `begins` has each row's offset in `values`, followed by `len(values)`."""
    return pa.ListArray.from_arrays(fixed(begins, np.int32, pa.int32()), values, type=SCHEMA.field(name).type)


def decimals(numbers: Sequence[int]) -> pa.Array:
    """Build an Arrow decimal array from integers between -2**63 and 2**64 - 1."""
    halves = np.zeros((len(numbers), 2), np.uint64)  # the low and high 64 bits, in two's complement
    if min(numbers, default=0) >= 0:
        halves[:, 0] = array("Q", numbers)
    else:
        halves[:, 0] = [number & 0xFFFFFFFFFFFFFFFF for number in numbers]
        halves[:, 1] = [0xFFFFFFFFFFFFFFFF if number < 0 else 0 for number in numbers]
    return pa.Array.from_buffers(INTEGER, len(numbers), [None, pa.py_buffer(halves.tobytes())])


_CONVERSIONS: list[tuple[str, Callable[[Any], pa.Array] | None]] = [
    ("numbers", partial(fixed, kind=np.float64, arrow=pa.float64())),
    ("integers", decimals),
    ("strings", strings),
    ("flags", flags),
    ("nulls", None),
]
_KINDS: dict[type, int] = {float: 0, int: 1, str: 2, bool: 3}
_NULL = 4
"""The index in `_CONVERSIONS` for each type of value."""


def int64s(column: pa.ChunkedArray) -> Any:
    """Return a column of int64 or times, without nulls, as a numpy array."""
    parts = [np.frombuffer(one.buffers()[1], np.int64, len(one), 8 * one.offset) for one in column.chunks if len(one)]
    return np.concatenate(parts) if parts else np.zeros(0, np.int64)


def attributes_of(row: Mapping[str, Any]) -> dict[str, Value]:
    """Rebuild a publication's attributes from an output row. The order of the names is not preserved.

    `row` is a dict from `Table.to_pylist()` or pyspark's `Row.asDict()`, with the columns numbers, integers, strings,
    flags and nulls.
    """
    attributes: dict[str, Value] = {}
    for name in ("numbers", "strings", "flags"):
        attributes.update(row[name] or ())
    integers = row["integers"] or ()
    for name, value in integers.items() if isinstance(integers, Mapping) else integers:
        attributes[name] = int(value) if isinstance(value, Decimal) else value
    for name in row["nulls"] or ():
        attributes[name] = None
    attributes.pop(PER_ATTRIBUTE, None)
    return attributes
