"""The dashboard of readings, which charts the aggregates that the pipeline copies to PostgreSQL.

Keys and quantities are text from devices, which the data source's default format escapes. It also quotes the values of
a variable that takes several. The format `sqlstring` would alter a name that contains a double quote.
"""

from __future__ import annotations

from configs.grafana.boards import Board, Panel, Query, Row

LINES_MAX = 20
SOURCE = "source = '${table}'"
QUANTITY = f"{SOURCE} AND $__timeFilter(start) AND quantity = '${{quantity}}'"
# An array, unlike a list after IN, may be empty.
KEYS = "ARRAY[${key}]::text[]"
SELECTED = f"FROM kittiwake_aggregates WHERE {QUANTITY} AND key = ANY({KEYS})"
FIRST = f"FROM kittiwake_aggregates WHERE {QUANTITY} AND key = ANY(({KEYS})[1:{LINES_MAX}])"


def _values(column: str, where: str) -> str:
    # Grafana expands its macros after the variables, also inside quotes, so one such name could break every panel.
    return f"SELECT DISTINCT {column} FROM kittiwake_aggregates WHERE {where} AND strpos({column}, chr(36) || '__') = 0"


VARIABLES = (
    ("table", "SELECT source FROM kittiwake_positions"),
    ("quantity", _values("quantity", f"{SOURCE} AND $__timeFilter(start)")),
    ("key", _values("key", QUANTITY)),
)


def _by_key(title: str, description: str, column: str, width: int = 12) -> Panel:
    query = Query(f"SELECT start AS time, key AS metric, {column} {FIRST} ORDER BY 1")
    return Panel(title, description, (query,), width=width, minimum=None)


def _overall(title: str, description: str, columns: str) -> Panel:
    query = Query(f"SELECT start AS time, {columns} {SELECTED} GROUP BY 1 ORDER BY 1")
    return Panel(title, description, (query,), minimum=None)


BY_KEY = Row(
    f"Each of the first {LINES_MAX} selected stations or devices",
    (
        _by_key("Mean", "The mean of each period. Late readings correct it.", "mean", 24),
        _by_key("Maximum", "The highest reading of each period.", "max"),
        _by_key("Minimum", "The lowest reading of each period.", "min"),
    ),
)

OVERALL = Row(
    "All selected stations or devices",
    (
        _overall(
            "Range",
            "The lowest reading, the mean of all readings, and the highest reading.",
            "min(min) AS lowest, sum(sum) / sum(readings) AS mean, max(max) AS highest",
        ),
        _overall(
            "Coverage",
            "The number of readings, and of the stations or devices that have sent any.",
            "sum(readings) AS readings, count(*) AS senders",
        ),
    ),
)

BOARD = Board(
    "kittiwake-readings",
    "Kittiwake / Readings",
    "Aggregates from the pipeline.",
    (BY_KEY, OVERALL),
    sql_variables=VARIABLES,
)
