"""`python -m bench.devices`; `command.py` describes the method."""
