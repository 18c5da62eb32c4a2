"""Grafana dashboards, defined in Python and committed as JSON.

`build` generates dashboards/*.json, and `actors.monitoring.rendering` draws them with data from a running Prometheus.
"""
