"""Benchmark of a cluster that loses whole machines, simulated by Linux namespaces. See `command.py`."""
