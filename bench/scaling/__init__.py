"""`python -m bench.scaling`; `command.py` describes the method."""
