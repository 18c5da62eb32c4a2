"""`python -m bench.autoscale`; `command.py` describes the method."""
