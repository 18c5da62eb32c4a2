"""Reads files of readings, such as CSV and JSON Lines, as `kittiwake replay` does."""

from cluster.readings import ReadingsError, TableOptions, open_readings

__all__ = ["ReadingsError", "TableOptions", "open_readings"]
