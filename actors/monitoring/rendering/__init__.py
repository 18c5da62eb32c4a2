"""Renders the Grafana dashboards as PNG files without Grafana. Requires matplotlib, from the `analytics` extra."""
