"""Converts Python values to attribute values, in the same way for publications, tables, sources, contexts and filters.

NumPy, pandas and Arrow are recognised without importing them, because the SDK does not depend on them.
"""

import sys
import time
from collections.abc import Iterable
from datetime import UTC, date, datetime, timedelta
from datetime import time as time_of_day
from decimal import Decimal
from enum import Enum
from typing import Any, SupportsFloat
from uuid import UUID

from cluster.helpers.log_once import warn_once

PLAIN_TYPES = frozenset({bool, int, float, str, type(None)})
TICKS_PER_SECOND = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}

ValueLike = SupportsFloat | str | date | time_of_day | timedelta | Enum | UUID
"""A value that the SDK converts to an attribute value. Numbers include `Decimal` and NumPy's scalars."""


def plain_value(value: Any) -> Any:
    """Convert a value to one of PLAIN_TYPES, or return it unchanged if it has no such form."""
    if type(value) in PLAIN_TYPES:
        return value
    if isinstance(value, int):
        return int.__int__(value)
    if isinstance(value, float):
        return float.__float__(value)
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, datetime):
        if value != value:  # pandas.NaT
            return None
        if value.tzinfo is None:
            warn_naive("UTC")
            value = value.replace(tzinfo=UTC)
        return value.timestamp()
    if isinstance(value, (date, time_of_day)):
        return value.isoformat()
    if isinstance(value, timedelta):  # that of pandas has nanoseconds, which must be rounded as in a column
        return _numpy_seconds(value.to_timedelta64()) if hasattr(value, "to_timedelta64") else value.total_seconds()
    if isinstance(value, Decimal):
        return int(value) if value.as_tuple().exponent == 0 else float("nan" if value.is_nan() else value)
    if isinstance(value, UUID):
        return str(value)
    plain = plain_value(value.value) if isinstance(value, Enum) else _library_scalar(value)
    return plain if type(plain) in PLAIN_TYPES else value


def _library_scalar(value: Any) -> Any:
    shape = getattr(value, "shape", None)  # for `F.a`, this is an attribute, whose `==` would build a filter
    if isinstance(shape, tuple) and not shape and callable(getattr(value, "item", None)):
        if getattr(value, "mask", False):  # a gap in a masked array
            return None
        is_time = getattr(getattr(value, "dtype", None), "kind", None) in ("M", "m")
        return _numpy_seconds(value) if is_time else value.item()  # `item` would return a count of nanoseconds
    if isinstance(value, imported("pyarrow", "Scalar") or ()):
        return plain_value(value.as_py())
    return None if value is imported("pandas", "NA") else value


def _numpy_seconds(value: Any) -> Any:
    if value != value:  # NaT
        return None
    unit, _ = imported("numpy", "datetime_data")(value.dtype)
    if value.dtype.kind == "m" and unit in ("Y", "M", "generic"):  # these have no fixed length
        return value
    if unit not in TICKS_PER_SECOND:
        unit = "ns" if unit.endswith("s") else "s"
    return tick_seconds([int(value.astype(f"{value.dtype.kind}8[{unit}]").astype("int64"))], unit)[0]


def tick_seconds(ticks: Iterable[int | None], unit: str) -> list[float | None]:
    """Convert times or durations that count a unit of TICKS_PER_SECOND to seconds, rounded to microseconds."""
    per_second = TICKS_PER_SECOND[unit]
    if unit == "ns":  # `round` is slow, so it is called only where it has an effect
        return [None if n is None else round(n / per_second, 6) if n % 1000 else n / per_second for n in ticks]
    return [None if n is None else n / per_second for n in ticks]


def imported(module: str, name: str) -> Any:
    """Return a name of a module, or None if the program has not imported the module."""
    return getattr(sys.modules.get(module), name, None)


def warn_naive(meaning: str) -> None:
    """Warn that a datetime without a zone has this meaning here, unless local time is UTC and all meanings agree."""
    if time.timezone or time.altzone:
        warn_once(
            f"a datetime without a time zone was read as {meaning}: it means UTC in attributes and filters, but local "
            "time in `since` and in PySpark's rows; write datetime.now(UTC), or value.astimezone() for a local time",
            with_stack=True,
        )
