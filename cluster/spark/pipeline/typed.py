"""Converts rows of the log to the rows of a typed table and of its table of rejected rows.

Every value of an accepted row is stored exactly once: in its column if it converts without loss, and else as text in
the map `_rescued`. The expressions cannot fail on any value, whether or not Spark is in ANSI mode.
"""

from __future__ import annotations

import operator
from collections.abc import Iterable
from itertools import chain

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from cluster.config.pipeline import TableSettings
from cluster.language import tree
from cluster.language.text import tree_of_text
from cluster.readings.reading import ReadingColumns
from cluster.spark.attributes import flag, joined, number, text
from cluster.spark.filters import filter_column, is_result, truth
from cluster.spark.jobs.readings import event_time, own_time, usual_time
from cluster.spark.pipeline.columns import ATTRIBUTES_MAX, BATCH, NAME, RESCUED, TIME, Columns, attributes_of
from cluster.wire.content import CONTENT
from cluster.wire.reserved import CHANGE_ATTRIBUTES
from cluster.wire.results import HIDDEN

SAMPLE_ROWS = 100
_TYPES = {"numbers": "double", "integers": "double", "flags": "boolean", "strings": "string"}
"""The type of a new column, by the first of these maps that has its attribute, so that "n/a" does not make it text."""
_DECIMAL = r"\A\s*[+-]?(\d{1,15}(\.\d*)?|\.\d+)([eE][+-]?\d{1,2})?\s*\z"
"""Numeric text. More digits could be an integer that a double cannot hold."""
_INTEGER = r"\A\s*[+-]?\d{1,19}\s*\z"
_EXPECTATION = "expectation"


def reading_columns(table: TableSettings) -> ReadingColumns:
    return ReadingColumns(station=table.key, time=table.time, timezone=table.timezone, stamps=table.stamps)


def quoted(name: str) -> Column:
    """Return the column with a name that may contain dots."""
    return F.col(f"`{name}`")


def split(log: DataFrame, table: TableSettings) -> tuple[DataFrame, DataFrame]:
    """Return the readings that a table selects: those that it accepts, and those for which an expectation is false."""
    rows = log.where(filter_column(table.selection, log) & ~is_result())
    expected = {name: tree_of_text(one) for name, one in table.expect.items()}
    if not expected:
        return rows, rows.limit(0)
    # Numeric text becomes a number in the table, so it must not escape an expectation.
    names = sorted({name for one in expected.values() for name in tree.attributes_of(one)})
    patterns = {name: _INTEGER if table.columns.get(name) == "long" else _DECIMAL for name in names}
    numeric = [name for name in names if table.columns.get(name) != "string"]
    pairs = [part for name in numeric for part in (F.lit(name), _parsed(name, patterns[name]))]
    parsed = [F.map_filter(F.create_map(*pairs), lambda _, value: value.isNotNull())] if pairs else []
    tested = rows.withColumns({"stored": F.col("numbers"), "numbers": F.map_concat("numbers", *parsed)})
    failed = F.coalesce(*(F.when(~truth(one, tested), F.lit(name)) for name, one in expected.items()))
    rows = tested.withColumns({_EXPECTATION: failed, "numbers": F.col("stored")})
    return rows.where(F.col(_EXPECTATION).isNull()), rows.where(F.col(_EXPECTATION).isNotNull())


def new_attributes(rows: DataFrame, columns: Columns) -> list[tuple[str, str]]:
    """Return the names and types of attributes that could become columns, in the order of their first appearance."""
    # Rows share few sets of names, so grouping them first is much cheaper than exploding every row.
    shapes = rows.groupBy(*(F.map_keys(one).alias(one) for one in _TYPES)).agg(F.min("time_accepted").alias("first"))
    lists = shapes.select("first", F.posexplode(F.array(*_TYPES)).alias("map", "names"))
    name = F.col("name")
    is_new = name.rlike(rf"\A{NAME}\z") & ~F.lower(name).isin([one.lower() for one in columns]) & ~_is_internal(name)
    names = lists.select("first", "map", F.explode("names").alias("name")).where(is_new)
    firsts = names.groupBy(name).agg(F.min("first").alias("first"), F.min("map").alias("map"))
    found = firsts.orderBy("first", name).limit(10 * ATTRIBUTES_MAX).select(name, "map").collect()
    return [(one, list(_TYPES.values())[place]) for one, place in found]


def first_attributes(rows: DataFrame) -> list[tuple[str, str]]:
    """Guess the result of `new_attributes` from the first rows, without a scan."""
    shapes = rows.select(*map(F.map_keys, _TYPES)).limit(SAMPLE_ROWS).collect()
    kinds = {
        name: kind for place, kind in reversed([*enumerate(_TYPES.values())]) for one in shapes for name in one[place]
    }
    names = dict.fromkeys(name for one in shapes for name in sorted(chain(*one)))
    return [(name, kinds[name]) for name in names if not name.startswith(HIDDEN) and name not in CHANGE_ATTRIBUTES]


def plain_rows(rows: DataFrame, columns: Columns, table: TableSettings, batch: int) -> DataFrame:
    """Return the same as `typed_rows` if no value needs a conversion or a rescue, in a fraction of its time.

    Any other row has an entry in `_rescued`, and the result must then be discarded. One query for both kinds of rows
    is too large for Spark to compile into one loop.
    """
    # There is one step with repeated expressions, because Spark gives each of those its own method and evaluates it
    # once. Several steps would become one method that is too long for the JVM to compile.
    strings, sizes = F.col("strings"), [F.size(one) for one in _TYPES]
    own = usual_time(number(F.lit(table.time)), strings[table.time])
    named, is_stored = _origin(table, batch, own), {}
    for name, kind in attributes_of(columns).items():
        named[name] = value = number(F.lit(name)) if kind == "double" else _value(name, kind, table)
        is_stored[name] = F.abs(value) < 2.0**53 if kind == "double" else value.isNotNull()
    is_stored[table.time] = (own == named[TIME]) & is_stored.get(table.time, F.lit(True))
    is_stored[CONTENT] = strings[CONTENT].isNotNull()
    named[RESCUED] = F.when(_count(is_stored.values()) < sum(sizes[1:], sizes[0]), F.create_map(F.lit(""), F.lit("")))
    return rows.select(*(named[name].alias(name) for name in columns))


def typed_rows(rows: DataFrame, columns: Columns, table: TableSettings, batch: int) -> DataFrame:
    """Return accepted rows with the given columns."""
    attributes, reading = attributes_of(columns), reading_columns(table)
    # The values are numbered at first, because an attribute may have the name of one of the log's columns.
    aliases = {name: f"value{place}" for place, name in enumerate(attributes)}
    values = (_value(name, kind, table).alias(aliases[name]) for name, kind in attributes.items())
    timed = rows.withColumn("own", own_time(reading))
    origin = (one.alias(name) for name, one in _origin(table, batch, F.col("own")).items())
    converted = timed.select(*origin, "own", *_TYPES, *values)
    is_stored = {name: F.col(alias).isNotNull() for name, alias in aliases.items()}
    is_stored[table.time] = F.col("own").eqNullSafe(F.col(TIME)) | is_stored.get(table.time, F.lit(False))
    is_stored[CONTENT] = F.col("strings")[CONTENT].isNotNull()
    named = {name: F.col(alias) for name, alias in aliases.items()} | {RESCUED: _rescued(is_stored)}
    return converted.select(*((named[name] if name in named else F.col(name)).alias(name) for name in columns))


def rejected_rows(rows: DataFrame, table: TableSettings, batch: int) -> DataFrame:
    """Return rejected rows with their attributes as a JSON object."""
    visible = [F.map_filter(one, lambda name, _: ~_is_internal(name)) for one in _TYPES]
    nulls = F.map_from_arrays("nulls", F.transform("nulls", lambda _: F.lit(None).cast("string")))
    members = (F.regexp_extract(F.to_json(one), r"(?s)\A\{(.*)\}\z", 1) for one in (*visible, nulls))
    joined = F.array_join(F.array_remove(F.array(*members), ""), ",")
    attributes = F.concat(F.lit("{"), joined, F.lit("}")).alias("attributes")
    return rows.select(*(one.alias(name) for name, one in _origin(table, batch).items()), _EXPECTATION, attributes)


def _origin(table: TableSettings, batch: int, own: Column | None = None) -> dict[str, Column]:
    return {
        TIME: event_time(reading_columns(table), own),
        "_publisher": F.col("publisher"),
        "_accepted": F.col("time_accepted"),
        "_slot": F.col("slot"),
        "_offset": F.col("offset"),
        BATCH: F.lit(batch).cast("long"),
    }


def _value(name: str, kind: str, table: TableSettings) -> Column:
    """Return an attribute as a column of that type, null where it is missing or does not convert without loss."""
    real, integer, written = (F.col(one)[name] for one in ("numbers", "integers", "strings"))
    if kind == "double":
        is_finite = F.abs(real) < float("inf")  # in Spark, NaN is greater than infinity
        exact = F.when(F.abs(integer.cast("double")) < 2.0**53, integer.cast("double"))
        return F.coalesce(F.when(is_finite, real), exact, _parsed(name))
    if kind == "long":
        whole = F.coalesce(integer, F.when(written.rlike(_INTEGER), written.cast("decimal(20,0)")))
        fitting = F.when(whole.between(-(2**63), 2**63 - 1), whole.cast("long"))
        return F.coalesce(fitting, F.when((F.abs(real) < 2.0**63) & (real == F.rint(real)), real.cast("long")))
    if kind == "boolean":
        return flag(F.lit(name))
    # A number in a column that only happens to be text is rescued, so that the counter shows the wrong type.
    return text(F.lit(name)) if name == table.key or name in table.columns else written


def _parsed(name: str, pattern: str = _DECIMAL) -> Column:
    written = F.col("strings")[name]
    return F.when(written.rlike(pattern), written.cast("double"))


def _rescued(is_stored: dict[str, Column]) -> Column:
    """Return the values that no column has stored, as text by name, or null if there are none."""
    count = _count(is_stored.values())  # this is much cheaper than building the map
    sizes = [F.size(one) for one in _TYPES]
    stored = F.array_compact(F.array(*(F.when(one, F.lit(name)) for name, one in is_stored.items())))
    everything = F.map_concat(*(F.col(one).cast("map<string,string>") for one in _TYPES))
    others = F.map_filter(everything, lambda name, _: ~F.array_contains(stored, name) & ~_is_internal(name))
    return F.when(count < sum(sizes[1:], sizes[0]), F.when(F.size(others) > 0, others))


def _count(conditions: Iterable[Column]) -> Column:
    return joined([F.when(one, 1).otherwise(0) for one in conditions], operator.add)


def _is_internal(name: Column) -> Column:
    return name.startswith(HIDDEN) | name.isin(sorted(CHANGE_ATTRIBUTES))
