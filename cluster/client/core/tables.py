"""Encode the rows of a pandas, Polars or Arrow table as publications, with gaps (null, NaN, NaT and NA) as null.

A table is read in slices, so that it is never copied as a whole. A slice is validated by column, and msgspec then
encodes its rows without a Python call per value. If a column has a nested or doubtful value, the slice goes through
`AttributePacker.pack` row by row instead, which produces the same bytes or a precise error.
"""

import math
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache
from itertools import chain
from types import NoneType
from typing import Any, Protocol

import msgspec

from cluster.client.core.attributes import AttributePacker
from cluster.errors import RejectedError
from cluster.helpers import fast_paths
from cluster.language.values import PLAIN_TYPES, imported, plain_value, tick_seconds, warn_naive
from cluster.payloads.flattening import INTEGER_END, INTEGER_LOWEST, NESTING

SLICE_CELLS = 32_768
"""Values converted at once, which blocks the event loop for a few milliseconds."""
_VALUE_BYTES = 9
"""The most that msgpack needs for a number, or for the header of a string."""
_CLASSES = (("pandas", "DataFrame"), ("polars", "DataFrame"), ("pyarrow", "Table"), ("pyarrow", "RecordBatch"))


class Table(Protocol):
    """A pandas or Polars DataFrame, or an Arrow Table or RecordBatch."""

    @property
    def columns(self) -> Any:
        """The attribute by which type checkers recognise a table."""

    def __len__(self) -> int: ...


def library_of(table: object) -> str | None:
    """Return the name of a table's library, or None if the object is not a table."""
    if not hasattr(type(table), "columns"):
        return None
    return next((module for module, name in _CLASSES if isinstance(table, imported(module, name) or ())), None)


def pack_rows(rows: Any, packer: AttributePacker) -> Iterator[bytes]:
    """Encode a table or an iterable of readings lazily. The iterator raises RejectedError at an invalid row."""
    if isinstance(rows, imported("polars", "LazyFrame") or ()):
        raise RejectedError("a LazyFrame has no rows yet; publish frame.collect()")
    if isinstance(rows, dict) and rows:
        raise RejectedError("publish_many takes readings or a table, not a dict; use publish, or pd.DataFrame(columns)")
    return chain.from_iterable(_pack_slices(rows, packer)) if library_of(rows) else map(packer.pack, rows)


def _pack_slices(table: Any, packer: AttributePacker) -> Iterator[Iterator[bytes]]:
    match library_of(table):
        case "pandas":
            named, values_of = _pandas_columns(table), _pandas_values
        case "polars":
            named, values_of = [(column.name, column) for column in table.get_columns()], _polars_values
        case _:
            named, values_of = list(zip(table.schema.names, table.columns, strict=True)), _arrow_values
    names = tuple(name for name, _ in named)
    if len(set(names)) < len(names):
        raise RejectedError(f"the table has several columns named {Counter(names).most_common(1)[0][0]!r}")
    if len(table) and not names:
        raise RejectedError("the table has no columns")
    names_bytes = len(packer.pack(dict.fromkeys(names)))  # also validates the names
    row_class, encode = _row_class(names), msgspec.msgpack.Encoder().encode
    step = SLICE_CELLS // (len(names) or 1) + 1
    for start in range(0, len(table), step):
        limits = packer.limits
        checked = [_checked(values_of(column[start : start + step]), limits.string_bytes) for _, column in named]
        columns, sizes = zip(*checked, strict=True)
        if fast_paths.ENABLED and row_class and names_bytes + sum(sizes) <= limits.publication_bytes:
            yield map(encode, map(row_class, *columns, strict=True))
        else:
            yield (packer.pack(dict(zip(names, row, strict=True))) for row in zip(*columns, strict=True))


@lru_cache(64)
def _row_class(names: tuple[str, ...]) -> Callable[..., Any] | None:
    """Return a Struct that is encoded like a dict with these names, and is faster to build."""
    fields = {f"field{index}": plain_value(name) for index, name in enumerate(names)}
    try:
        return msgspec.defstruct("Row", list(fields), rename=fields, gc=False)
    except ValueError:  # a name has a quote, a backslash or a control character
        return None


def _checked(values: list[Any], string_bytes: int) -> tuple[list[Any], float]:
    """Convert a column's values. Also return a bound on a value's encoded size, or infinity if one may be invalid."""
    kinds = set(map(type, values))
    if not kinds <= PLAIN_TYPES or (float in kinds and not kinds <= {float, NoneType}):
        values = list(map(_cell, values))
        kinds = set(map(type, values))
    present = list(filter(None, values)) if NoneType in kinds and kinds <= PLAIN_TYPES else values
    kinds.discard(NoneType)
    size = _VALUE_BYTES
    if kinds == {float}:
        is_valid = math.isfinite(sum(present))
        if not is_valid:
            values = [value if value == value else None for value in values]
            is_valid = math.isfinite(sum(filter(None, values)))
    elif kinds == {int}:
        is_valid = min(present, default=0) >= INTEGER_LOWEST and max(present, default=0) < INTEGER_END
    elif kinds == {str}:
        try:
            size += max(map(len, map(str.encode, set(present))), default=0)
            is_valid = size <= string_bytes
        except UnicodeEncodeError:
            is_valid = False
    else:
        is_valid = kinds <= {bool}
    return values, size if is_valid else math.inf


def _cell(value: Any, depth: int = 0) -> Any:
    """Convert a value with NaN as null, also inside a struct or a list."""
    value = plain_value(value)
    if type(value) in PLAIN_TYPES:
        return value if value == value else None
    if depth > NESTING:  # the packer rejects it
        return value
    if isinstance(value, Mapping):
        return {name: _cell(one, depth + 1) for name, one in value.items()}
    if isinstance(value, list | tuple) or getattr(value, "ndim", 0) > 0:  # pandas reads lists as NumPy arrays
        return [_cell(one, depth + 1) for one in value]
    return value


def _pandas_columns(frame: Any) -> list[tuple[Any, Any]]:
    """Return the named levels of the index, which hold the keys after `groupby` or `resample`, and the columns."""
    named = []
    for level, name in enumerate(frame.index.names):
        values = frame.index.get_level_values(level)
        if name is None and len(values) and values.dtype.kind not in "iu":
            raise RejectedError("the index has no name: give it one with rename_axis, or use reset_index(drop=True)")
        if name is not None and name not in frame.columns:
            named.append((name, values.array))
    return named + [(name, column.array) for name, column in frame.items()]


def _pandas_values(column: Any) -> Any:
    if hasattr(column.dtype, "pyarrow_dtype"):
        return _arrow_values(column.__arrow_array__())
    if column.dtype.kind in "Mm" and hasattr(column, "asi8"):
        ticks = column.asi8.astype(object)
        ticks[column.isna()] = None
        return _seconds(ticks.tolist(), column.unit, getattr(column, "tz", ""))
    if hasattr(column, "categories"):  # `to_numpy` would turn integers into floats if there is a gap
        return list(column.to_numpy("float32")) if column.categories.dtype == "float32" else column.tolist()
    if column.dtype.kind == "f" and column.dtype.itemsize == 4:
        numbers, array = column.to_numpy("float32", na_value=math.nan), imported("pyarrow", "array")
        return list(numbers) if array is None else _arrow_values(array(numbers))  # Arrow converts much faster
    is_numpy = type(column) is imported("pandas.arrays", "NumpyExtensionArray")
    return (column.to_numpy() if is_numpy else column.to_numpy(object, na_value=None)).tolist()


def _polars_values(column: Any) -> Any:
    if unit := getattr(column.dtype, "time_unit", None):
        return _seconds(column.to_physical().to_list(), unit, getattr(column.dtype, "time_zone", ""))
    if "Float32" in str(column.dtype):
        as_text, as_double = (_polars_type(column.dtype, imported("polars", one)) for one in ("String", "Float64"))
        column = column.cast(as_text).cast(as_double)
    return column.to_list()


def _polars_type(kind: Any, float32: Any) -> Any:
    """Replace each float32 in a type. By way of text, it becomes the shortest decimal, as in `plain_value`."""
    if hasattr(kind, "fields"):
        return type(kind)({one.name: _polars_type(one.dtype, float32) for one in kind.fields})
    if hasattr(kind, "inner"):
        inner = _polars_type(kind.inner, float32)
        return type(kind)(inner, kind.size) if hasattr(kind, "size") else type(kind)(inner)
    return float32 if str(kind) == "Float32" else kind


def _arrow_values(column: Any) -> Any:
    types = imported("pyarrow", "types")
    if types.is_timestamp(column.type) or types.is_duration(column.type):
        return _seconds(column.cast("int64").to_pylist(), column.type.unit, getattr(column.type, "tz", ""))
    if (as_text := _arrow_type(column.type, "string")) != column.type:
        column = column.cast(as_text).cast(_arrow_type(column.type, "float64"))
    if "map<" not in str(column.type):
        return column.to_pylist()
    try:
        return column.to_pylist(maps_as_pydicts="strict")
    except TypeError as error:
        raise RejectedError(f"a column of maps needs pyarrow 21 or later, and plain keys: {error}") from error


def _arrow_type(kind: Any, float32: str) -> Any:
    """Like `_polars_type`."""
    arrow = sys.modules["pyarrow"]
    if arrow.types.is_struct(kind):
        return arrow.struct([one.with_type(_arrow_type(one.type, float32)) for one in kind])
    if arrow.types.is_map(kind):
        return arrow.map_(kind.key_field, kind.item_field.with_type(_arrow_type(kind.item_type, float32)))
    has_values = isinstance(kind, arrow.ListType | arrow.LargeListType | arrow.FixedSizeListType | arrow.DictionaryType)
    if has_values and (inner := _arrow_type(kind.value_type, float32)) != kind.value_type:
        return inner if arrow.types.is_dictionary(kind) else arrow.large_list(inner)
    return arrow.type_for_alias(float32) if arrow.types.is_float32(kind) else kind


def _seconds(ticks: list[int | None], unit: str, zone: object) -> list[float | None]:
    """Convert a column of times or durations without an object per value. `zone` is None only for naive times."""
    if zone is None:
        warn_naive("UTC")
    return tick_seconds(ticks, unit)
