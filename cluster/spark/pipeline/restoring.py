"""Converts a table's rows and its rejected rows back to rows of the log, for a rebuild.

Derived values are left out. Input columns whose names start with KEPT are passed through.

A SQL map has one type of value, so each attribute first becomes a pair of texts: the log's map and the value. The row
(temp = 21.5, _rescued = {door: "true"}) gives {temp: ["numbers", "21.5"], door: ["flags", "true"]}.
"""

from __future__ import annotations

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from cluster.readings.reading import ReadingColumns
from cluster.spark.jobs.readings import event_time
from cluster.spark.pipeline.columns import DERIVED, RESCUED, TIME, Columns, Layout
from cluster.spark.pipeline.derived import FAILED, FAILED_PREFIX, identifier
from cluster.spark.pipeline.state import State
from cluster.spark.pipeline.typed import ORIGIN, literal

KEPT = "kept "
_TYPES = {"numbers": "double", "integers": "decimal(20,0)", "flags": "boolean", "strings": "string"}
_MAP_OF = {"double": "numbers", "long": "integers", "boolean": "flags", "string": "strings"}
_SPELLINGS = {
    "numbers": r"\A(-?(0|[1-9]\d{0,6})\.(0|\d{0,19}[1-9])(E-?\d{1,3})?|-?Infinity|NaN)\z",
    "integers": r"\A(0|-?[1-9]\d{0,19})\z",
    "flags": r"\A(true|false)\z",
}
_CASES = " ".join(f"WHEN one RLIKE {literal(pattern)} THEN '{at}'" for at, pattern in _SPELLINGS.items())
_GUESSED_MAP = f"CASE {_CASES} ELSE 'strings' END"
"""SQL that guesses from which of the log's maps the text `one` came, by how Spark prints numbers and booleans."""


def restored(rows: DataFrame, columns: Columns, state: State) -> DataFrame:
    """Restore the rows of a table that has this state. Null attributes were not stored, and stay missing."""
    pairs, present = [], set(rows.columns)
    layout = Layout({one: columns[one] for one in columns if one in present}, state.sources)
    for name, held in layout.by_attribute.items():  # `held` has the attribute's column of each type
        tests = [(f"isnotnull({identifier(held[kind])})", kind) for kind in _MAP_OF if kind in held]
        if "double" in held and "string" in held:  # numeric text is in both, unless a user has corrected the number
            is_same = f"try_cast({identifier(held['string'])} AS double) = {identifier(held['double'])}"
            tests.insert(0, (is_same, "string"))
        cases = (f"WHEN {test} THEN array('{_MAP_OF[kind]}', string({identifier(held[kind])}))" for test, kind in tests)
        if not name.startswith(DERIVED):
            pairs.append(f"{literal(name)}, CASE {' '.join(cases)} END")
    is_failure = f"startswith(name, '{FAILED_PREFIX}') AND one = '{FAILED}'"
    chosen = f"coalesce(own, IF(isnull(one) OR {is_failure}, NULL, array({_GUESSED_MAP}, one)))"
    typed = f"CAST(map({', '.join(pairs)}) AS map<string, array<string>>)"
    return _log_rows(rows, f"map_zip_with({typed}, coalesce({RESCUED}, map()), (name, own, one) -> {chosen})", state)


def restored_rejected(rows: DataFrame, state: State) -> DataFrame:
    # Parsing the JSON turns every value into text. A value was a string if the JSON has it in quotes.
    is_text = "contains(attributes, regexp_extract(to_json(map(name, one)), '(?s)[{](.*)[}]', 1))"
    kind = f"CASE WHEN isnull(one) THEN 'nulls' WHEN {is_text} THEN 'strings' ELSE {_GUESSED_MAP} END"
    members = "coalesce(from_json(attributes, 'map<string,string>'), map())"
    return _log_rows(rows, f"transform_values({members}, (name, one) -> array({kind}, one))", state)


def _log_rows(rows: DataFrame, values: str, state: State) -> DataFrame:
    """`values` is SQL for a map from each attribute to the name of its map in the log, and its value as text."""
    # The rows of other programs may have no origin, and no filter selects a row without a publisher.
    filled = {"_publisher": "coalesce(_publisher, '')", "_accepted": f"coalesce(_accepted, {TIME})"}
    origin = (f"{filled.get(one, one)} AS {name}" for one, name in ORIGIN.items())
    kept = [identifier(one) for one in rows.columns if one.startswith(KEPT)]
    rows = rows.selectExpr(TIME, *origin, *kept, f"{values} AS sent")
    parts = {at: f"map_filter(sent, (name, one) -> one[0] = '{at}')" for at in (*_TYPES, "nulls")}
    maps = (
        f"transform_values({parts[at]}, (name, one) -> CAST(one[1] AS {kind})) AS {at}" for at, kind in _TYPES.items()
    )
    rows = rows.selectExpr("*", *maps, f"map_keys({parts['nulls']}) AS nulls")
    # A device's usable timestamp is stored only as the row's time.
    name, fallback = state.definition["time"], event_time(ReadingColumns(), F.lit(None).cast("timestamp"))
    stamp = F.create_map(F.lit(name), F.date_format(TIME, "yyyy-MM-dd'T'HH:mm:ss.SSSSSS'Z'"))
    stamped = F.when(F.col("sent")[name].isNull() & (F.col(TIME) != fallback), F.map_concat("strings", stamp))
    rows = rows.withColumn("strings", F.coalesce(stamped, "strings")).drop("sent", TIME)
    # Spark pushes no filter through a generator. Otherwise it copies all of the above into each use of an attribute.
    return rows.select(F.inline(F.array(F.struct("*"))))
