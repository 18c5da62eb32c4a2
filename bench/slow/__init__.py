"""`python -m bench.slow`; `command.py` describes the method."""
