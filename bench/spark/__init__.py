"""`python -m bench.spark`; `command.py` describes the method."""
