"""The dashboard of readings, which charts the aggregates that the pipeline copies to PostgreSQL.

Keys and quantities are text from devices, so their variables hold them in hexadecimal. Quoting is not enough: Grafana
expands macros such as `$name(...)`, and some releases remove comments, also inside quotes.
"""

from configs.grafana.boards import Board, Panel, Query, Row

LINES_MAX = 20
UNIT = "locale"
"""Shows 1,008.4. The default, `short`, shows 1.01 K."""


def _decoded(hexadecimal: str) -> str:
    return f"convert_from(decode({hexadecimal}, 'hex'), 'UTF8')"


def _selected(keys: str) -> str:
    names = f"SELECT {_decoded('one')} FROM unnest({keys}) AS one"
    return f"FROM kittiwake_aggregates WHERE {QUANTITY} AND key IN ({names})"


def _values(column: str, where: str) -> str:
    names = f"SELECT DISTINCT {column} AS __text FROM kittiwake_aggregates WHERE {where}"
    return f"SELECT __text, encode(convert_to(__text, 'UTF8'), 'hex') AS __value FROM ({names}) AS names"


PERIOD = "source = '${table}' AND $__timeFilter(start)"
QUANTITY = f"{PERIOD} AND quantity = " + _decoded("'${quantity}'")
# An array, unlike a list after IN, may be empty. Grafana quotes the values of a variable that takes several.
KEYS = "ARRAY[${key}]::text[]"
SELECTED = _selected(KEYS)
FIRST = _selected(f"({KEYS})[1:{LINES_MAX}]")

VARIABLES = (
    ("table", "SELECT source FROM kittiwake_positions"),
    ("quantity", _values("quantity", PERIOD)),
    ("key", _values("key", QUANTITY)),
)


def _by_key(title: str, description: str, column: str, width: int = 12) -> Panel:
    query = Query(f"SELECT start AS time, key AS metric, {column} {FIRST} ORDER BY 1")
    return Panel(title, description, (query,), UNIT, width=width, minimum=None)


def _overall(title: str, description: str, columns: str) -> Panel:
    query = Query(f"SELECT start AS time, {columns} {SELECTED} GROUP BY 1 ORDER BY 1")
    return Panel(title, description, (query,), UNIT, minimum=None)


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
