"""Benchmark of the matched output and its Spark source. See `command.py`."""
