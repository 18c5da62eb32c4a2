"""Prometheus endpoints, their service discovery, and the check whether a machine may be lost."""
