"""Runs the SQL of the pipeline's dashboard."""

from __future__ import annotations

import json

import psycopg

from configs.grafana.build import FOLDER


def _formatted(value):
    """Apply the default format of Grafana's SQL data sources."""
    return value.replace("'", "''") if isinstance(value, str) else ",".join(f"'{_formatted(one)}'" for one in value)


def dashboard_rows(url, table, quantity, keys):
    """Run each query of the dashboard of readings, with its variables filled in as Grafana does."""
    board = json.loads((FOLDER / "readings.json").read_text(encoding="utf-8"))
    queries = [one["query"] for one in board["templating"]["list"] if one["type"] == "query"]
    queries += [target["rawSql"] for panel in board["panels"] for target in panel.get("targets", ())]
    found = []
    with psycopg.connect(url) as connection:
        for query in queries:
            text = query.replace("$__timeFilter(start)", "start BETWEEN '2000-01-01' AND '2100-01-01'")
            for name, value in {"table": table, "quantity": quantity, "key": keys}.items():
                text = text.replace(f"${{{name}}}", _formatted(value))
            found.append(connection.execute(text).fetchall())
    return found
