"""Benchmark of the autoscaler under a varying load. See `command.py`."""
