"""Benchmark of the effect of slow subscribers. See `command.py`."""
