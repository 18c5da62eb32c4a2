"""Reads the health verdict in tests."""

from cluster.health.verdict import broker_faults


def waiting_lines(status):
    """Return the texts of the faults about processes that wait for disk space or for a store."""
    return [one.text for one in broker_faults({"state": "serving"} | status, {}) if one.name not in ("state", "slices")]
