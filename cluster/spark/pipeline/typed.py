"""Converts rows of the log to the rows of a typed table and of its table of rejected rows.

Every value of an accepted row is stored: in its attribute's columns if it converts without loss, and else as text in
the map `_rescued`. The expressions cannot fail on any value, whether or not Spark is in ANSI mode.

Each operation on a Column takes several calls to the JVM. The expressions that depend only on the settings are
therefore built once, and those that depend on a batch are SQL text. Planning takes most of a small batch's time, so
a query omits whatever the batch's *shape* rules out: its attributes, and which of the log's maps (`numbers`,
`integers`, `flags`, `strings`) each occurs in. The temporary column `own` is the time that the device has sent.
"""

from collections.abc import Collection, Sequence
from functools import cache, partial
from typing import NamedTuple

from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F

from cluster.config.pipeline import TableSettings
from cluster.language import tree
from cluster.language.inputs import lists_in, tree_inputs
from cluster.language.text import tree_of_text
from cluster.payloads.device_messages import FALLBACKS
from cluster.payloads.reading_time import STAMPS
from cluster.spark.attributes import literal, text
from cluster.spark.devices import is_reading, name_part
from cluster.spark.filters import filter_column, is_result, truth
from cluster.spark.numerals import DECIMAL, IDENTIFIER, INTEGER
from cluster.spark.pipeline.columns import (
    BATCH,
    DERIVED,
    MAPS,
    NUMERALS,
    RESCUED,
    TIME,
    Columns,
    Layout,
    Shape,
    Sources,
    declared,
)
from cluster.spark.pipeline.derived import (
    FAILED,
    FAILED_PREFIX,
    corrected,
    derived_type,
    guarded,
    identifier,
    inputs_of,
)
from cluster.spark.readings import reading_columns
from cluster.spark.terms import is_element_sql
from cluster.spark.times import PASS_UNKNOWN, event_time, has_local_times, in_zone, own_time, usual_time
from cluster.wire.content import CONTENT
from cluster.wire.reserved import CHANGE_ATTRIBUTES
from cluster.wire.results import HIDDEN

SAMPLE_VALUES = 1000  # the number of values from which a large batch's shape is guessed
SHAPE_MAX = 100_000
"""The driver collects this many names of a batch. The values of any others are rescued."""
COUNTED_MAX = 200
"""For more attributes, planning a count of a row's stored values takes longer than it saves."""
ORIGIN = {"_publisher": "publisher", "_accepted": "time_accepted", "_slot": "slot", "_offset": "offset"}
_NAMES = " || ".join(f"map_keys({one})" for one in MAPS)
_EXPECTATION = "expectation"


class Survey(NamedTuple):
    """The rows of a small batch that a table's filter selects: their number, whether that is all, and their shape."""

    rows: int
    is_all: bool
    shape: Shape


class Converter:
    """Builds the queries of a table. Create and use it within `derived.strictly`."""

    def __init__(self, spark: SparkSession, table: TableSettings) -> None:
        self.table, self._declared, reading = table, declared(table), reading_columns(table)
        self._derived = {name: derived_type(spark, table, name) for name in table.derive}  # SQL types
        self._tests: tuple[Column, Column | None] | None = None  # (is selected, the first failed expectation)
        self._is_reading = is_reading()
        labels = [name for name, kind in self._declared.items() if kind == "string"]
        self._text_aliases = {name: f"label{place}" for place, name in enumerate(labels)}  # temporary column names
        self._label = cache(partial(_label, table))
        naming = dict.fromkeys((*table.keys, *FALLBACKS))  # the attributes that can name a device
        self._name_parts = F.create_map(*(part for name in naming for part in (F.lit(name), name_part(name))))
        self._reading, self._device_time = reading, own_time(reading)
        self._fast_device_time = cache(lambda number, string: usual_time(F.expr(number), F.expr(string)))
        self._event_time = cache(lambda own, has_stamps: event_time(reading, F.expr(own), has_stamps=has_stamps))

    def layout(self, columns: Columns, sources: Sources) -> Layout:
        """Return a table's layout with the declared and the derived columns."""
        layout = Layout(columns, sources)
        for name, kind in self._declared.items():
            layout.add(name, kind)
        for name, kind in self._derived.items():
            layout.add(DERIVED + name, kind, is_suffixed=name in corrected(self.table))
        return layout

    def split(self, log: DataFrame, survey: Survey | None) -> tuple[DataFrame, DataFrame | None, DataFrame | None]:
        """Return the selected rows that are accepted, that fail an expectation, and that are no readings."""
        expected = {name: tree_of_text(one) for name, one in self.table.expect.items()}
        # Numeric text becomes a number in the table, so it must not escape an expectation.
        names = sorted({name for one in expected.values() for name in tree_inputs(one)})
        patterns = {name: INTEGER if self.table.columns.get(name) == "long" else DECIMAL for name in names}
        numeric = {literal(name): literal(patterns[name]) for name in names if self.table.columns.get(name) != "string"}
        pairs = ", ".join(
            f"{one}, IF(strings[{one}] RLIKE {regex}, double(strings[{one}]), NULL)" for one, regex in numeric.items()
        )
        maps = ["numbers", f"map_filter(map({pairs}), (name, one) -> isnotnull(one))"]
        if listed := [is_element_sql("name", path) for one in expected.values() for path in lists_in(one)]:
            others = map(literal, [*names, *(name for name, kind in self.table.columns.items() if kind == "string")])
            wanted = f"({' OR '.join(listed)}) AND name NOT IN ({', '.join(others)}) AND one RLIKE {literal(DECIMAL)}"
            maps.append(f"transform_values(map_filter(strings, (name, one) -> {wanted}), (name, one) -> double(one))")
        parsed = F.expr(f"map_concat({', '.join(maps)})")
        tested = {"stored": F.col("numbers"), "numbers": parsed}  # `stored` saves the original, which is restored below
        nodes = (node for one in self.table.filters.values() for node, _ in tree.walk(tree_of_text(one)))
        # The tests are reused for later batches, except with a geo predicate, whose column is built for specific rows.
        if self._tests is None or any(isinstance(one, tree.GeoPredicate) for one in nodes):
            failures = [F.when(~truth(one, log.withColumns(tested)), F.lit(name)) for name, one in expected.items()]
            self._tests = (
                filter_column(self.table.selection, log) & ~is_result(),
                F.coalesce(*failures) if failures else None,
            )
        is_selected, failed = self._tests
        rows = log if survey and survey.is_all else log.where(is_selected)
        non_readings = None
        if self.table.messages != "all" and (not survey or CONTENT in survey.shape):
            rows, non_readings = rows.where(self._is_reading), rows.where(~self._is_reading)
        if failed is None:
            return rows, None, non_readings
        rows = rows.withColumns(tested).withColumns({_EXPECTATION: failed, "numbers": F.col("stored")})
        return rows.where(f"isnull({_EXPECTATION})"), rows.where(f"isnotnull({_EXPECTATION})"), non_readings

    def typed_rows(self, rows: DataFrame, layout: Layout, shape: Shape, batch: int, *, is_trial: bool) -> DataFrame:
        """Return accepted rows with the columns that `shape` needs. A value outside the shape is rescued.

        Args:
            is_trial: Only mark `_rescued` in the rows that have a value to rescue or an unusual time. The result must
                be discarded if there is one. This query is much shorter, so it is planned and run faster.
        """
        rows, values = self._with_time_and_texts(rows, shape, is_trial), _origin(batch)
        # `values` has the SQL of each column. `stored` has, by attribute, SQL tests for whether a column holds it.
        stored = {CONTENT: [f"isnotnull(strings[{literal(CONTENT)}])"], self.table.time: [f"own = {TIME}"]}
        stored = {name: tests for name, tests in stored.items() if name in shape}
        for name in dict.fromkeys((*self.table.keys, *shape)):
            columns, maps = layout.by_attribute.get(name, {}), shape.get(name, ())
            for kind in [self._declared[name]] if name in self._declared else columns:
                values[columns[kind]] = value = self._value_sql(name, kind, maps)
                if name in self._text_aliases:  # a key may also come from a side topic
                    texts = [f"string({one}[{literal(name)}])" for one in MAPS if one in maps and one != "flags"]
                    value = _coalesce(texts)
                elif kind == "string" and NUMERALS in maps and "double" not in columns and name not in FALLBACKS:
                    # The first numeric text is rescued, so that it gets a numeric column too.
                    values[columns[kind]] = value = f"IF({_is_numeral(value)}, NULL, {value})"
                stored.setdefault(name, []).append(f"isnotnull({value})")
        if is_trial and self.table.time in shape:  # a declared column must not hide a time that was not parsed
            stored[self.table.time] = [" AND ".join(stored[self.table.time])]
        if self._may_have_local_times(shape):  # the rescued text keeps the aggregates from merging the two passes
            stored[self.table.time] = [f"({' OR '.join(stored[self.table.time])}) AND NOT {PASS_UNKNOWN}"]
        values[RESCUED] = _rescued_sql({name: " OR ".join(tests) for name, tests in stored.items()}, is_trial)
        if self._derived:
            rows, values = self._with_derived(rows, values, layout)
        return rows.selectExpr(*(f"{values[name]} AS {identifier(name)}" for name in layout.columns if name in values))

    def rejected_rows(self, rows: DataFrame, batch: int) -> DataFrame:
        """Return rejected rows with their attributes as JSON, including a device name that only the topic has."""
        maps = [f"map_filter({one}, (name, one) -> {_IS_VISIBLE})" for one in MAPS]
        maps.append("map_from_arrays(nulls, transform(nulls, name -> string(NULL)))")
        maps.append(
            f"map_filter(implied, (name, one) -> isnotnull(one) AND NOT array_contains({_NAMES} || nulls, name))"
        )
        members = ", ".join(f"regexp_extract(to_json({one}), '(?s)[{{](.*)[}}]', 1)" for one in maps)
        attributes = f"'{{' || array_join(array_remove(array({members}), ''), ',') || '}}' AS attributes"
        rows = in_zone(rows.withColumns({"own": self._device_time, "implied": self._name_parts}), self._reading)
        timed = rows.withColumn(TIME, self._event_time("own", True))
        return timed.selectExpr(*(f"{one} AS {name}" for name, one in _origin(batch).items()), _EXPECTATION, attributes)

    def _with_time_and_texts(self, rows: DataFrame, shape: Shape, is_trial: bool) -> DataFrame:
        """Add the row's time, the device's `own` time if the shape has one, and the declared text columns."""
        own, name = "timestamp(NULL)", literal(self.table.time)
        if maps := shape.get(self.table.time):
            number = _coalesce([f"double({one}[{name}])" for one in ("numbers", "integers") if one in maps], "double")
            string = _coalesce([f"strings[{name}]"] if "strings" in maps else [])
            rows = rows.withColumn("own", self._fast_device_time(number, string) if is_trial else self._device_time)
            rows, own = in_zone(rows, self._reading) if self._may_have_local_times(shape) else rows, "own"
        texts = {
            alias: self._label(one, bool(shape.get(one, set()) & {"numbers", "integers"}), CONTENT in shape)
            for one, alias in self._text_aliases.items()
        }
        return rows.withColumns({TIME: self._event_time(own, not shape.keys().isdisjoint(STAMPS)), **texts})

    def _may_have_local_times(self, shape: Shape) -> bool:
        return has_local_times(self._reading) and "strings" in shape.get(self.table.time, ())

    def _value_sql(self, name: str, kind: str, maps: Collection[str]) -> str:
        """Return SQL for an attribute as type `kind`: null if `maps` lack it or the conversion would lose data."""
        real, integer, flag, string = (f"{one}[{literal(name)}]" for one in MAPS)
        if kind == "timestamp":
            return TIME
        if kind == "double":
            by_map = {"numbers": _if_below(real), "integers": _if_below(f"double({integer})", 2**53)}
            if name in self._declared:
                by_map["strings"] = f"IF({string} RLIKE {literal(DECIMAL)}, {_if_below(f'double({string})')}, NULL)"
            elif name not in FALLBACKS:  # a device's name keeps its spelling
                by_map[NUMERALS] = f"IF({_is_numeral(string)}, {_if_below(f'double({string})')}, NULL)"
        elif kind == "long":
            by_map = {
                "numbers": f"IF({real} = rint({real}), bigint({_if_below(real, 2**63)}), NULL)",
                "integers": f"try_cast({integer} AS long)",
                "strings": f"IF({string} RLIKE {literal(INTEGER)}, try_cast({string} AS long), NULL)",
            }
        else:
            by_map = {"flags": flag} if kind == "boolean" else {"strings": string}
        return self._text_aliases.get(name) or _coalesce([sql for one, sql in by_map.items() if one in maps], kind)

    def _with_derived(
        self, rows: DataFrame, values: dict[str, str], layout: Layout
    ) -> tuple[DataFrame, dict[str, str]]:
        """Add a step in which attributes have their own names, and return the columns' values in terms of that step."""
        kinds = {name: kind for one in self.table.derive.values() for name, kind in inputs_of(one, self.table).items()}
        inputs = [
            f"{self._value_sql(name, kind, (*MAPS, NUMERALS))} AS {identifier(name)}"
            for name, kind in kinds.items()
            if name != TIME
        ]
        # The table's columns pass through that step as `(0)`, `(1)` and so on, which leaves their names to the inputs.
        passed, failures = {name: f"`({place})`" for place, name in enumerate(values)}, []
        rows = rows.selectExpr(TIME, *inputs, *(f"{one} AS {passed[name]}" for name, one in values.items()))
        for name, kind in self._derived.items():
            passed[layout.by_attribute[DERIVED + name][kind]], has_failed = guarded(self.table.derive[name], kind)
            entry = literal(FAILED_PREFIX + name)
            failures.append(f"IF({has_failed} AND isnull({passed[RESCUED]}[{entry}]), map({entry}, '{FAILED}'), map())")
        rescued = f"map_concat(coalesce({passed[RESCUED]}, map()), {', '.join(failures)})"
        return rows, passed | {RESCUED: f"IF(size({rescued}) > 0, {rescued}, NULL)"}


def shape_of(rows: DataFrame, table: TableSettings, *, is_sample: bool = False) -> Shape:
    """Return the attributes of all rows or of the first ones, in the order of their first appearance."""
    maps = ", ".join(f"map_keys({one})" for one in (*MAPS, f"map_filter(strings, (name, one) -> {_is_numeral('one')})"))
    rows = rows.selectExpr(f"array({maps}) AS lists", "unix_micros(time_accepted) AS at")
    first = F.min("at").alias("at")
    if not is_sample:  # rows share few sets of names, so grouping them first is much cheaper than exploding every row
        rows = rows.groupBy("lists").agg(first)
    rows = rows.selectExpr("at", "posexplode(lists)").selectExpr("explode(col) AS name", "pos", "at")
    if not is_sample:  # the limit must not change a row's time or device
        needed = F.col("name").isin(table.time, CONTENT, *declared(table), *FALLBACKS, *STAMPS)
        rows = rows.groupBy("name", "pos").agg(first).orderBy(~needed)
    rows = rows.limit(SAMPLE_VALUES if is_sample else SHAPE_MAX)
    shape: Shape = {}
    for name, index, _ in sorted(rows.collect(), key=lambda one: (one["at"] or 0, one["name"])):
        shape.setdefault(name, set()).update({[*MAPS][index]} if index < len(MAPS) else {"strings", NUMERALS})
    return shape


def _label(table: TableSettings, name: str, may_be_number: bool, has_content: bool) -> Column:
    """Return the value of a declared text column. A key may also come from a side topic, which the content names."""
    if name in table.keys and has_content:
        return name_part(name, may_be_number=may_be_number)
    return text(F.lit(name)) if may_be_number else F.col("strings")[name]


def _origin(batch: int) -> dict[str, str]:
    return {TIME: TIME, **ORIGIN, BATCH: f"{batch}L"}


def _coalesce(values: Sequence[str], kind: str = "string") -> str:
    return f"coalesce({', '.join(values)})" if values else f"CAST(NULL AS {kind})"


def _if_below(value: str, limit: float = float("inf")) -> str:
    return f"IF(abs({value}) < double('{limit}'), {value}, NULL)"  # in Spark, NaN is greater than infinity


def _is_numeral(value: str) -> str:
    """Return SQL that tests for numeric text. Spaces, signs and digits sort before ':', so most text fails early."""
    return f"{value} < ':' AND {value} RLIKE {literal(DECIMAL)} AND {value} NOT RLIKE {literal(IDENTIFIER)}"


def _rescued_sql(is_stored: dict[str, str], is_trial: bool) -> str:
    """Return the values that no column has stored, as text by name, or null if there are none."""
    # Counting is much cheaper than building the map.
    has_more = f"{_sum([f'IF({one}, 1, 0)' for one in is_stored.values()])} < {_sum([f'size({one})' for one in MAPS])}"
    if is_trial:
        return f"IF({has_more}, map('', ''), NULL)"
    stored = ", ".join(f"IF({one}, {literal(name)}, NULL)" for name, one in is_stored.items())
    names = f"array_except({_NAMES}, array({stored}))"
    value = _coalesce([f"string({one}[name])" for one in MAPS])
    entries = f"transform(filter({names}, name -> {_IS_VISIBLE}), name -> (name, {value}))"
    rescued = f"map_from_entries(get(filter(array({entries}), one -> size(one) > 0), 0))"
    return f"IF({has_more}, {rescued}, NULL)" if len(is_stored) <= COUNTED_MAX else rescued


def _sum(terms: Sequence[str]) -> str:
    """Add terms as a balanced tree, because a long chain overflows the stack of Spark's analyzer."""
    half = len(terms) // 2
    return f"({_sum(terms[:half])} + {_sum(terms[half:])})" if half else terms[0]


_IS_VISIBLE = f"NOT (startswith(name, {literal(HIDDEN)}) OR name IN {tuple(sorted(CHANGE_ATTRIBUTES))})"
