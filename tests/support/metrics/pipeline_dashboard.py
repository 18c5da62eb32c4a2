"""Runs the SQL of the pipeline's dashboard."""

import json
import re

import psycopg

from configs.grafana.build import FOLDER


def _formatted(value):
    """Apply the default format of Grafana's SQL data sources."""
    return value.replace("'", "''") if isinstance(value, str) else ",".join(f"'{_formatted(one)}'" for one in value)


def _as_sent(query, variables):
    """Fill in the variables. Then remove comments and expand macros, as Grafana does even inside quotes."""
    for name, value in variables.items():
        query = query.replace(f"${{{name}}}", _formatted(value))
    query = re.sub(r"--.*|/\*[\s\S]*?\*/", "", query)
    query = query.replace("$__timeFilter(start)", "start BETWEEN '2000-01-01' AND '2100-01-01'")
    assert not re.search(r"\$\w+\([^)]*\)", query), f"Grafana refuses an unknown macro: {query}"
    return query


def dashboard_rows(url, table, quantity, keys):
    """Run each query of the dashboard of readings, after choosing these names from the lists of its variables."""
    board = json.loads((FOLDER / "readings.json").read_text(encoding="utf-8"))
    chosen, variables, found = {"table": table, "quantity": quantity, "key": keys}, {}, []
    with psycopg.connect(url) as connection:
        for one in board["templating"]["list"]:
            if one["type"] == "query":
                found.append(connection.execute(_as_sent(one["query"], variables)).fetchall())
                offered, text = {row[0]: row[-1] for row in found[-1]}, chosen[one["name"]]
                is_multiple = isinstance(text, list)
                value = [offered[key] for key in text if key in offered] if is_multiple else offered.get(text, "")
                variables[one["name"]] = value
        queries = [target["rawSql"] for panel in board["panels"] for target in panel.get("targets", ())]
        return found + [connection.execute(_as_sent(one, variables)).fetchall() for one in queries]
