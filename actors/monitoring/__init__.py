"""Prometheus endpoints and their service discovery."""
