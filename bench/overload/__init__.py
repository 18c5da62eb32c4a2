"""`python -m bench.overload`; `command.py` describes the method."""
