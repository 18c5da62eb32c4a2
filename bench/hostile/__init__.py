"""Benchmark of the effect of misbehaving clients. See `command.py`."""
