"""The limit values of `cluster.readings.limits`, for programs that import them from here."""

from cluster.readings.limits import DEFAULT_PATHS, Averaging, Coverage, Limit, Limits, limits_from, load_limits

__all__ = ["DEFAULT_PATHS", "Averaging", "Coverage", "Limit", "Limits", "limits_from", "load_limits"]
