"""Converts a table's rows and its rejected rows back to rows of the log, for a rebuild.

A table has a column per attribute, and keeps values that fit no column as text in `_rescued`. The log (the matched
output) has a map per type instead. A column's type decides its map. A rescued or rejected value is text, and is first
*tagged* with its likely map, which takes many times longer:

    table    temp = 21.5, _rescued = {door: "true"}
    tagged   {door: (log_map "flags", text "true")}
    log      numbers = {temp: 21.5}, flags = {door: true}

Values that the `derive` setting has computed are left out.
"""

from collections.abc import Sequence
from typing import NamedTuple

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from cluster.helpers.timestamps import UNSET_GPS_S
from cluster.payloads.reading_time import STAMPS
from cluster.readings.reading import ReadingColumns
from cluster.spark.attributes import any_of, literal
from cluster.spark.numerals import PRINTED_DOUBLE
from cluster.spark.pipeline.columns import DERIVED, RESCUED, TIME, Columns, Layout
from cluster.spark.pipeline.derived import FAILED, FAILED_PREFIX, identifier
from cluster.spark.pipeline.state import State
from cluster.spark.pipeline.typed import ORIGIN
from cluster.spark.times import event_time

_SQL_TYPE_OF_MAP = {"numbers": "double", "integers": "decimal(20,0)", "flags": "boolean", "strings": "string"}
_MAP_OF_COLUMN_TYPE = {"double": "numbers", "long": "integers", "boolean": "flags", "string": "strings"}
_SPELLINGS = {
    "numbers": rf"\A({PRINTED_DOUBLE}|-?Infinity|NaN)\z",
    "integers": r"\A(0|-?[1-9]\d{0,19})\z",
    "flags": r"\A(true|false)\z",
}


class _Entry(NamedTuple):
    """SQL for one entry of a map of the log."""

    name_and_value: str
    is_present: str


_GUESSES = (f"WHEN text RLIKE {literal(pattern)} THEN '{log_map}'" for log_map, pattern in _SPELLINGS.items())
_GUESSED_MAP = f"CASE {' '.join(_GUESSES)} ELSE 'strings' END"
"""SQL that guesses the log's map for the variable `text`, by how Spark prints numbers and booleans."""


def restored(
    rows: DataFrame, columns: Columns, state: State, *, has_rescued: bool = True, is_time_hidden: bool = False
) -> DataFrame:
    """Restore the rows of a table that has this state. Null attributes were not stored, and stay missing.

    Args:
        is_time_hidden: Whether nothing but a row's time depends on its time attribute, which may then be a number.
    """
    attributes = _layout_of(rows, columns, state).by_attribute
    entries: dict[str, list[_Entry]] = {log_map: [] for log_map in _SQL_TYPE_OF_MAP}
    for name in (one for one in attributes if not one.startswith(DERIVED)):
        for log_map, entry in _column_entries(name, attributes[name]).items():
            entries[log_map].append(entry)
    maps = [f"{_map_sql(own, _SQL_TYPE_OF_MAP[log_map])} AS {log_map}" for log_map, own in entries.items()]
    rows = rows.selectExpr(*_passed_sql(), RESCUED, *maps)
    if has_rescued:
        is_failed_derivation = f"startswith(name, '{FAILED_PREFIX}') AND text = '{FAILED}'"
        is_in_column = " OR ".join(f"isnotnull({log_map}[name])" for log_map in _SQL_TYPE_OF_MAP)
        texts = f"map_filter({RESCUED}, (name, text) -> NOT (isnull(text) OR {is_failed_derivation} OR {is_in_column}))"
        rows = rows.selectExpr(
            "*", f"transform_values({texts}, (name, text) -> {_tag(_GUESSED_MAP, 'text')}) AS tagged"
        )
        merged = {one: f"IF(isnull(tagged), {one}, map_concat({one}, {_tagged_sql(one)}))" for one in _SQL_TYPE_OF_MAP}
        rows = rows.withColumns({one: F.expr(sql) for one, sql in merged.items()})
    rows = rows.withColumn("nulls", F.expr("CAST(array() AS array<string>)")).drop(RESCUED, "tagged")
    may_have_stamps = has_rescued or not attributes.keys().isdisjoint(STAMPS)
    return _finished(rows, state, may_have_stamps=may_have_stamps, is_time_hidden=is_time_hidden)


def _layout_of(rows: DataFrame, columns: Columns, state: State) -> Layout:
    """Return the layout of those of a table's columns that the rows have."""
    present = set(rows.columns)
    return Layout({name: columns[name] for name in columns if name in present}, state.sources)


def restored_rejected(rows: DataFrame, state: State) -> DataFrame:
    """Restore rows that failed an expectation. Their column `attributes` holds a JSON object."""
    texts = "coalesce(from_json(attributes, 'map<string,string>'), map())"
    # Parsing has turned every value into text. A value was a string if the JSON has it in quotes.
    quoted_member = "regexp_extract(to_json(map(name, text)), '(?s)[{](.*)[}]', 1)"  # such as "door":"true"
    was_string = f"contains(attributes, {quoted_member})"
    log_map = f"CASE WHEN isnull(text) THEN 'nulls' WHEN {was_string} THEN 'strings' ELSE {_GUESSED_MAP} END"
    rows = rows.selectExpr(
        *_passed_sql(), f"transform_values({texts}, (name, text) -> {_tag(log_map, 'text')}) AS tagged"
    )
    nulls = "map_keys(map_filter(tagged, (name, value) -> value.log_map = 'nulls')) AS nulls"
    maps = (f"{_tagged_sql(one)} AS {one}" for one in _SQL_TYPE_OF_MAP)
    return _finished(rows.selectExpr("*", *maps, nulls).drop("tagged"), state)


def _tag(log_map_sql: str, value_sql: str) -> str:
    return f"named_struct('log_map', {log_map_sql}, 'text', string({value_sql}))"


def _tagged_sql(log_map: str) -> str:
    """Return SQL for the values in the column `tagged` that belong in one map of the log."""
    entries = f"map_filter(tagged, (name, value) -> value.log_map = '{log_map}')"
    return f"transform_values({entries}, (name, value) -> CAST(value.text AS {_SQL_TYPE_OF_MAP[log_map]}))"


def _column_entries(name: str, names_by_type: dict[str, str]) -> dict[str, _Entry]:
    """Return an attribute's entry for each map of the log. In a row, the first of its columns with a value counts."""
    column = {kind: identifier(names_by_type[kind]) for kind in _MAP_OF_COLUMN_TYPE if kind in names_by_type}
    cases = [f"WHEN isnotnull({column[kind]}) THEN '{kind}'" for kind in column]
    if "double" in column and "string" in column:  # numeric text is in both, unless a user has corrected the number
        cases.insert(0, f"WHEN try_cast({column['string']} AS double) = {column['double']} THEN 'string'")
    entries = {}
    for kind, value in column.items():
        log_map = _MAP_OF_COLUMN_TYPE[kind]
        is_present = f"isnotnull({value})" if len(column) == 1 else f"CASE {' '.join(cases)} END <=> '{kind}'"
        entries[log_map] = _Entry(f"{literal(name)}, CAST({value} AS {_SQL_TYPE_OF_MAP[log_map]})", is_present)
    return entries


def _map_sql(entries: Sequence[_Entry], sql_type: str) -> str:
    """Return SQL for a map of the entries that are present. It has no lambda, which Spark would only interpret."""
    empty = f"CAST(map() AS map<string, {sql_type}>)"
    singles = [f"IF({one.is_present}, map({one.name_and_value}), {empty})" for one in entries]
    if len(singles) <= 1:
        return singles[0] if singles else empty
    lacks_some = f"array_contains(array({', '.join(one.is_present for one in entries)}), false)"
    whole = f"map({', '.join(one.name_and_value for one in entries)})"
    return f"IF({lacks_some}, map_concat({', '.join(singles)}), {whole})"


def _passed_sql() -> list[str]:
    # The rows of other programs may have no origin, and no filter selects a row without a publisher.
    filled = {"_publisher": "coalesce(_publisher, '')", "_accepted": f"coalesce(_accepted, {TIME})"}
    return [TIME, *(f"{filled.get(in_table, in_table)} AS {in_log}" for in_table, in_log in ORIGIN.items())]


def _finished(
    rows: DataFrame, state: State, *, may_have_stamps: bool = True, is_time_hidden: bool = False
) -> DataFrame:
    """Put the device's timestamp back among the attributes. A table stores a usable one only as the row's time."""
    name = state.definition["time"]
    time_without_stamp = event_time(ReadingColumns(), F.lit(None).cast("timestamp"), has_stamps=may_have_stamps)
    is_stored = any_of([F.array_contains("nulls", name), *(F.col(one)[name].isNotNull() for one in _SQL_TYPE_OF_MAP)])
    had_stamp, seconds = ~is_stored & (F.col(TIME) != time_without_stamp), F.unix_micros(TIME) / 1e6
    as_number = seconds.between(UNSET_GPS_S[1], 4e9) & is_time_hidden  # where `usual_time` reads a number exactly
    stamps = {
        "numbers": (had_stamp & as_number, seconds),
        "strings": (had_stamp & ~as_number, F.date_format(TIME, "yyyy-MM-dd'T'HH:mm:ss.SSSSSS'Z'")),
    }
    maps = {
        one: F.when(is_wanted, F.map_concat(one, F.create_map(F.lit(name), value))).otherwise(F.col(one))
        for one, (is_wanted, value) in stamps.items()
    }
    # `inline` changes no row. It stops filter pushdown, which would repeat the conversion for each use of an attribute.
    return rows.withColumns(maps).drop(TIME).select(F.inline(F.array(F.struct("*"))))
