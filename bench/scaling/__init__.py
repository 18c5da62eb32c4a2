"""Benchmark of scaling under load. See `command.py`."""
