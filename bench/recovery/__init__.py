"""Benchmark of crash recovery under load. See `command.py`."""
