"""Benchmark of a cluster under overload. See `command.py`."""
