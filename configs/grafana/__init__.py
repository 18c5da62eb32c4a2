"""Grafana dashboards, defined in Python and committed as JSON.

`build` generates dashboards/*.json.
"""
