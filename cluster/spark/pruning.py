"""Pushes Spark's filters down to segments and rows.

Filters on date, slot, offset, epoch and time_accepted skip whole segments using the manifest's statistics. Filters on
scalar columns are then applied by pyarrow. Filters that cannot be applied exactly are left to Spark.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, date, datetime, timedelta
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql.datasource import (
    EqualTo,
    Filter,
    GreaterThan,
    GreaterThanOrEqual,
    In,
    IsNotNull,
    IsNull,
    LessThan,
    LessThanOrEqual,
    Not,
    StringContains,
    StringEndsWith,
    StringStartsWith,
)

from cluster.output.manifest import Segment
from cluster.output.schema import SCHEMA

DATE = "date"
_COMPARED = (EqualTo, GreaterThan, GreaterThanOrEqual, LessThan, LessThanOrEqual)
_TEXTS = (StringStartsWith, StringEndsWith, StringContains)
_PLAIN: dict[str, type] = {
    **dict.fromkeys(("offset", "slot", "epoch", "sequence"), int),
    **dict.fromkeys(("time_published", "time_accepted", "time_released"), datetime),
    "publisher": str,
    DATE: date,
}
"""The columns that support filter pushdown, and the Python type of their operands."""

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def is_exact(filter: Filter) -> bool:
    """Return whether this module can apply a Spark filter exactly, so that Spark need not apply it again."""
    inner = filter.child if isinstance(filter, Not) else filter
    if isinstance(inner, Not):
        return False
    path: tuple[str, ...] = getattr(inner, "attribute", ())
    if len(path) != 1 or path[0] not in _PLAIN:
        return False
    if isinstance(inner, IsNull | IsNotNull):
        return True
    if isinstance(inner, In):
        return all(_fits(path[0], value) for value in inner.value)
    if isinstance(inner, _TEXTS):
        return path[0] == "publisher"
    return isinstance(inner, _COMPARED) and _fits(path[0], inner.value)


def _fits(column: str, value: object) -> bool:
    # Compare exact types, because datetime is a subclass of date, and bool of int.
    if type(value) is not _PLAIN[column]:
        return False
    if isinstance(value, int):
        return -(2**31) <= value < 2**31 if column == "slot" else True
    return not isinstance(value, datetime) or value.tzinfo is not None


def may_hold(filters: Sequence[Filter], segment: Segment) -> bool:
    """Return whether a segment may contain rows that pass all the pushed-down filters."""
    return all(_may_hold(one, segment) for one in filters)


def _may_hold(filter: Filter, segment: Segment) -> bool:
    negated = isinstance(filter, Not)
    inner: Any = filter.child if isinstance(filter, Not) else filter
    column = inner.attribute[0]
    bounds = _bounds(column, segment)
    if bounds is None:
        return True
    low, high = bounds
    if isinstance(inner, IsNull | IsNotNull):
        return isinstance(inner, IsNotNull) is not negated
    if isinstance(inner, In):
        values = [_comparable(value) for value in inner.value]
        if negated:
            return not (low == high and low in values)
        return any(low <= value <= high for value in values)
    value = _comparable(inner.value)
    sometimes, always = {
        EqualTo: (low <= value <= high, low == value == high),
        GreaterThan: (high > value, low > value),
        GreaterThanOrEqual: (high >= value, low >= value),
        LessThan: (low < value, high < value),
        LessThanOrEqual: (low <= value, high <= value),
    }[type(inner)]
    return not always if negated else sometimes


def _bounds(column: str, segment: Segment) -> tuple[Any, Any] | None:
    """Return a column's minimum and maximum in a segment, or None if the manifest does not record them."""
    if column == "offset":
        return segment.first, segment.last
    if column == "slot":
        return segment.slot, segment.slot
    if column == "epoch":
        return segment.epoch_first, segment.epoch_last
    if column == "time_accepted":
        return segment.time_first_us, segment.time_last_us
    if column == DATE:
        return segment.date, segment.date
    return None


def _comparable(value: Any) -> Any:
    if isinstance(value, datetime):
        return (value - _EPOCH) // timedelta(microseconds=1)
    return value.isoformat() if isinstance(value, date) else value


def expression(filters: Sequence[Filter]) -> pc.Expression | None:
    """Combine the pushed-down filters into one pyarrow expression; None if there is nothing to apply.

    Filters on `date` are left out, because `may_hold` handles them.
    """
    found: pc.Expression | None = None
    for one in filters:
        inner: Any = one.child if isinstance(one, Not) else one
        if inner.attribute[0] == DATE:
            continue
        part = _expression(inner)
        if isinstance(one, Not):
            # In SQL, NULL NOT IN (...) is not true, whereas in Arrow it would be.
            part = ~part & pc.field(inner.attribute[0]).is_valid() if isinstance(inner, In) else ~part
        found = part if found is None else found & part
    return found


def _expression(filter: Any) -> pc.Expression:
    column = pc.field(filter.attribute[0])
    kind = SCHEMA.field(filter.attribute[0]).type
    if isinstance(filter, IsNull):
        return column.is_null()
    if isinstance(filter, IsNotNull):
        return column.is_valid()
    if isinstance(filter, In):
        return column.isin(pa.array(filter.value, kind))
    if isinstance(filter, StringStartsWith):
        return pc.starts_with(column, filter.value)
    if isinstance(filter, StringEndsWith):
        return pc.ends_with(column, filter.value)
    if isinstance(filter, StringContains):
        return pc.match_substring(column, filter.value)
    value = pa.scalar(filter.value, kind)
    return {
        EqualTo: column == value,
        GreaterThan: column > value,
        GreaterThanOrEqual: column >= value,
        LessThan: column < value,
        LessThanOrEqual: column <= value,
    }[type(filter)]
