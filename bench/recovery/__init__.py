"""`python -m bench.recovery`; `command.py` describes the method."""
