"""Limit values as the map and the analyses use them. `cluster/config/limits.py` defines and loads them."""

from cluster.config.limits import Averaging, Coverage, Limit, Limits, limits_from, load_limits
from cluster.language.normal import Value
from cluster.readings.reading import station_name

__all__ = ["Averaging", "Coverage", "Limit", "Limits", "label_of", "limits_from", "load_limits"]


def label_of(value: Value) -> str | None:
    """Return an attribute as text, so that 7, 7.0 and "7" name the same group."""
    return str(value).lower() if isinstance(value, bool) else station_name(value)
