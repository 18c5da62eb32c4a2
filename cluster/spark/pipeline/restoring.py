"""Converts a table's rows and its rejected rows back to rows of the log, for a rebuild.

A table has a column per attribute, and keeps values that fit no column as text in `_rescued`. The log (the matched
output) has a map per type instead. The conversion first *tags* each value, as text, with the log's map for it:

    table    temp = 21.5, _rescued = {door: "true"}
    tagged   {temp: (log_map "numbers", text "21.5"), door: (log_map "flags", text "true")}
    log      numbers = {temp: 21.5}, flags = {door: true}

Values that the `derive` setting has computed are left out. Columns whose names start with KEPT are passed through.
"""

from collections.abc import Collection

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from cluster.readings.reading import ReadingColumns
from cluster.spark.attributes import literal
from cluster.spark.jobs.readings import event_time
from cluster.spark.pipeline.columns import DERIVED, RESCUED, TIME, Columns, Layout
from cluster.spark.pipeline.derived import FAILED, FAILED_PREFIX, identifier
from cluster.spark.pipeline.state import State
from cluster.spark.pipeline.typed import ORIGIN

KEPT = "kept "
_SQL_TYPE_OF_MAP = {"numbers": "double", "integers": "decimal(20,0)", "flags": "boolean", "strings": "string"}
_MAP_OF_COLUMN_TYPE = {"double": "numbers", "long": "integers", "boolean": "flags", "string": "strings"}
_SPELLINGS = {
    "numbers": r"\A(-?(0|[1-9]\d{0,6})\.(0|\d{0,19}[1-9])(E-?\d{1,3})?|-?Infinity|NaN)\z",
    "integers": r"\A(0|-?[1-9]\d{0,19})\z",
    "flags": r"\A(true|false)\z",
}


def _guessed_map(text_sql: str) -> str:
    """Return SQL that guesses the log's map for a text, by how Spark prints numbers and booleans."""
    cases = (f"WHEN {text_sql} RLIKE {literal(pattern)} THEN '{log_map}'" for log_map, pattern in _SPELLINGS.items())
    return f"CASE {' '.join(cases)} ELSE 'strings' END"


_GUESSED_MAP = _guessed_map("text")  # for the SQL variable `text`


def restored(rows: DataFrame, columns: Columns, state: State) -> DataFrame:
    """Restore the rows of a table that has this state. Null attributes were not stored, and stay missing."""
    present = set(rows.columns)
    attributes = Layout({name: columns[name] for name in columns if name in present}, state.sources).by_attribute
    entries = [f"{literal(one)}, {_tag_columns(attributes[one])}" for one in attributes if not one.startswith(DERIVED)]
    from_columns = f"CAST(map({', '.join(entries)}) AS map<string, struct<log_map: string, text: string>>)"
    is_failed_derivation = f"startswith(name, '{FAILED_PREFIX}') AND text = '{FAILED}'"
    from_rescued = f"IF(isnull(text) OR {is_failed_derivation}, NULL, {_tag(_GUESSED_MAP, 'text')})"
    prefer_column = f"(name, from_column, text) -> coalesce(from_column, {from_rescued})"
    return _log_rows(rows, f"map_zip_with({from_columns}, coalesce({RESCUED}, map()), {prefer_column})", state)


def restored_names(rows: DataFrame, columns: Columns, state: State, attributes: Collection[str]) -> list[Column]:
    """Restore just enough of a table's rows to name their devices by these attributes, in a fraction of the time."""
    present = set(rows.columns)
    by_attribute = Layout({name: columns[name] for name in columns if name in present}, state.sources).by_attribute
    maps = []
    for kind, log_map in _MAP_OF_COLUMN_TYPE.items():
        entries = []
        for name in sorted(attributes):
            stored = (by_attribute.get(name) or by_attribute.get(DERIVED + name, {})).get(kind)
            text = f"{RESCUED}[{literal(name)}]"
            rescued = f"IF(isnotnull({text}) AND {_guessed_map(text)} = '{log_map}', {text}, NULL)"
            sources = [identifier(stored), rescued] if stored else [rescued]
            values = (f"try_cast({one} AS {_SQL_TYPE_OF_MAP[log_map]})" for one in sources)
            entries.append(f"{literal(name)}, coalesce({', '.join(values)})")
        maps.append(f"map({', '.join(entries)}) AS {log_map}")
    return [F.expr(one) for one in (*maps, *_origin_sql())]


def restored_rejected(rows: DataFrame, state: State) -> DataFrame:
    """Restore rows that failed an expectation. Their column `attributes` holds a JSON object."""
    texts = "coalesce(from_json(attributes, 'map<string,string>'), map())"
    # Parsing has turned every value into text. A value was a string if the JSON has it in quotes.
    quoted_member = "regexp_extract(to_json(map(name, text)), '(?s)[{](.*)[}]', 1)"  # such as "door":"true"
    was_string = f"contains(attributes, {quoted_member})"
    log_map = f"CASE WHEN isnull(text) THEN 'nulls' WHEN {was_string} THEN 'strings' ELSE {_GUESSED_MAP} END"
    return _log_rows(rows, f"transform_values({texts}, (name, text) -> {_tag(log_map, 'text')})", state)


def _tag(log_map_sql: str, value_sql: str) -> str:
    return f"named_struct('log_map', {log_map_sql}, 'text', string({value_sql}))"


def _tag_columns(names_by_type: dict[str, str]) -> str:
    """Return SQL for the tagged value of one attribute, from the first of its columns that is not null."""
    column = {kind: identifier(names_by_type[kind]) for kind in _MAP_OF_COLUMN_TYPE if kind in names_by_type}
    tagged = {kind: _tag(literal(_MAP_OF_COLUMN_TYPE[kind]), column[kind]) for kind in column}
    cases = [f"WHEN isnotnull({column[kind]}) THEN {tagged[kind]}" for kind in column]
    if "double" in column and "string" in column:  # numeric text is in both, unless a user has corrected the number
        cases.insert(0, f"WHEN try_cast({column['string']} AS double) = {column['double']} THEN {tagged['string']}")
    return f"CASE {' '.join(cases)} END"


def _origin_sql() -> list[str]:
    # The rows of other programs may have no origin, and no filter selects a row without a publisher.
    filled = {"_publisher": "coalesce(_publisher, '')", "_accepted": f"coalesce(_accepted, {TIME})"}
    return [f"{filled.get(in_table, in_table)} AS {in_log}" for in_table, in_log in ORIGIN.items()]


def _log_rows(rows: DataFrame, tagged_sql: str, state: State) -> DataFrame:
    """Build the log's columns from `tagged_sql`, a map from each attribute to its tagged value."""
    kept = [identifier(one) for one in rows.columns if one.startswith(KEPT)]
    rows = rows.selectExpr(TIME, *_origin_sql(), *kept, f"{tagged_sql} AS tagged")
    maps = []
    for log_map, sql_type in _SQL_TYPE_OF_MAP.items():
        entries = f"map_filter(tagged, (name, value) -> value.log_map = '{log_map}')"
        maps.append(f"transform_values({entries}, (name, value) -> CAST(value.text AS {sql_type})) AS {log_map}")
    nulls = "map_keys(map_filter(tagged, (name, value) -> value.log_map = 'nulls')) AS nulls"
    rows = _with_time_attribute(rows.selectExpr("*", *maps, nulls), state.definition["time"]).drop("tagged", TIME)
    # `inline` changes no row. It stops filter pushdown, which would repeat the conversion for each use of an attribute.
    return rows.select(F.inline(F.array(F.struct("*"))))


def _with_time_attribute(rows: DataFrame, name: str) -> DataFrame:
    """Put the device's timestamp back into `strings`. A table stores a usable one only as the row's time."""
    time_without_stamp = event_time(ReadingColumns(), own=F.lit(None).cast("timestamp"))
    had_stamp = F.col("tagged")[name].isNull() & (F.col(TIME) != time_without_stamp)
    stamp = F.create_map(F.lit(name), F.date_format(TIME, "yyyy-MM-dd'T'HH:mm:ss.SSSSSS'Z'"))
    return rows.withColumn("strings", F.coalesce(F.when(had_stamp, F.map_concat("strings", stamp)), "strings"))
