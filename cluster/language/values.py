"""Converts Python values to attribute values, in the same way for publications, tables, sources, contexts and filters.

NumPy, pandas and Arrow are recognised without importing them, because the SDK does not depend on them.
"""

import math
import sys
import time
from datetime import UTC, date, datetime, timedelta
from datetime import time as time_of_day
from decimal import Decimal
from enum import Enum
from typing import Any, SupportsFloat
from uuid import UUID

from cluster.helpers.log_once import warn_once

PLAIN_TYPES = frozenset({bool, int, float, str, type(None)})
TICKS_PER_SECOND = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}

_EXACT_S = 2**33  # a float has every microsecond below this: 272 years
INEXACT_DECIMAL = "a Decimal with more digits than a float; use str(value) to keep them, or float(value) to round it"
"""Describes the only Decimal that `plain_value` leaves unchanged."""
_ROUNDED_TIME = (
    "a time or duration arrives rounded, because it has nanoseconds or is too large for a float to hold its "
    "microseconds; round it first, or publish it as text or as an integer"
)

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
        seconds = value.timestamp()
        if not -_EXACT_S < seconds < _EXACT_S or type(value) is not datetime:
            _check_time(value, seconds)
        return seconds
    if isinstance(value, (date, time_of_day)):
        return value.isoformat()
    if isinstance(value, timedelta):  # that of pandas has nanoseconds, which must be rounded as in a column
        if hasattr(value, "to_timedelta64"):
            return _numpy_seconds(value.to_timedelta64())
        if abs(seconds := value.total_seconds()) >= _EXACT_S and value.microseconds:
            warn_once(_ROUNDED_TIME)
        return seconds
    if isinstance(value, Decimal):
        return _decimal_number(value)
    if isinstance(value, UUID):
        return str(value)
    plain = plain_value(value.value) if isinstance(value, Enum) else _library_scalar(value)
    return plain if type(plain) in PLAIN_TYPES else value


def _decimal_number(value: Decimal) -> int | float | Decimal:
    """Return the integer or float that is written with the same digits, or the value itself if there is none."""
    if value.as_tuple().exponent == 0:
        return int(value)
    number = float("nan" if value.is_nan() else value)
    is_doubtful = len(str(value)) > sys.float_info.dig or abs(number) < sys.float_info.min
    if not is_doubtful or not math.isfinite(number) or Decimal(repr(number)) == value:
        return number
    return int(value) if value == value.to_integral_value() else value


def _check_time(value: datetime, seconds: float) -> None:
    is_too_large = abs(seconds) >= _EXACT_S and value.microsecond and value.replace(tzinfo=None) != datetime.max
    if is_too_large or getattr(value, "nanosecond", 0):
        warn_once(_ROUNDED_TIME)


def _library_scalar(value: Any) -> Any:
    shape = getattr(value, "shape", None)  # for `F.a`, this is an attribute, whose `==` would build a filter
    if isinstance(shape, tuple) and not shape and callable(getattr(value, "item", None)):
        if getattr(value, "mask", False):  # a gap in a masked array
            return None
        code = getattr(getattr(value, "dtype", None), "char", None)
        if code == "f":  # a float32 of 20.1 would otherwise become 20.100000381469727, and fail `== 20.1`
            return float(imported("numpy", "format_float_scientific")(value.dtype.type(value.item())))
        return _numpy_seconds(value) if code in ("M", "m") else value.item()  # `item` would count nanoseconds
    if isinstance(value, imported("pyarrow", "Scalar") or ()):
        is_float32 = value.type == "float32"
        return plain_value((value.cast("string").cast("float64") if is_float32 else value).as_py())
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


def tick_seconds(ticks: list[int | None], unit: str) -> list[float | None]:
    """Convert times or durations that count a unit of TICKS_PER_SECOND to seconds, rounded to microseconds."""
    per_second = TICKS_PER_SECOND[unit]
    if unit == "ns":  # `round` is slow, so it is called only where it has an effect
        return [None if n is None else _rounded(n, per_second) if n % 1000 else n / per_second for n in ticks]
    end = float(_EXACT_S)
    return [None if n is None else s if -end < (s := n / per_second) < end else _rounded(n, per_second) for n in ticks]


def _rounded(ticks: int, per_second: int) -> float:
    if ticks % per_second:
        warn_once(_ROUNDED_TIME)
    return round(ticks / per_second, 6)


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
