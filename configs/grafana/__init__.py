"""Grafana dashboards, defined in Python and committed as JSON.

`build` generates dashboards/*.json, and `render` draws them as PNG files with data from a running Prometheus.
"""
