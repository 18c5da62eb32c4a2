"""Prometheus endpoints and their discovery, the status as text, and the check whether a machine may be lost."""
