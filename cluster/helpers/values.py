"""Converts Python values to attribute values, in the same way for publications and for `F` expressions."""

from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any

PLAIN_TYPES = frozenset({bool, int, float, str, type(None)})


def plain_value(value: Any) -> Any:
    """Convert subclasses of int, float and str, times, decimals and numpy scalars. Return other values unchanged."""
    if type(value) in PLAIN_TYPES:
        return value
    if isinstance(value, int):
        return int.__int__(value)
    if isinstance(value, float):
        return float.__float__(value)
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, datetime):
        is_missing = value != value  # pandas.NaT
        return None if is_missing else value.replace(tzinfo=value.tzinfo or UTC).timestamp()
    if isinstance(value, date):
        return value.isoformat()
    if isinstance(value, Decimal):
        return int(value) if value.as_tuple().exponent == 0 else float("nan" if value.is_nan() else value)
    item = getattr(value, "item", None)
    if callable(item) and getattr(value, "shape", None) == ():
        plain = item()
        return plain if type(plain) in PLAIN_TYPES else value
    return value
