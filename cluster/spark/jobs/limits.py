"""Re-exports `cluster.readings.limits` for backward compatibility."""

from cluster.readings.limits import DEFAULT_PATHS, Averaging, Coverage, Limit, Limits, limits_from, load_limits

__all__ = ["DEFAULT_PATHS", "Averaging", "Coverage", "Limit", "Limits", "limits_from", "load_limits"]
