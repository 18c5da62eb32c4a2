"""Benchmark of many small devices, on Kittiwake and other brokers. See `command.py`."""
