"""`python -m bench.hostile`; `command.py` describes the method."""
