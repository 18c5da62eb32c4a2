"""Checks the expressions of `derive`, and keeps them from failing a query.

An expression sees attributes, not columns, whose names and types depend on what arrived first.
"""

import re
from collections.abc import Collection, Iterator
from contextlib import contextmanager

from pyspark.errors import PySparkException
from pyspark.sql import SparkSession
from pyspark.sql.types import NumericType

from cluster.config.pipeline import TableSettings
from cluster.errors import SparkError
from cluster.spark.pipeline.columns import TIME, Columns, declared

FAILED_PREFIX, FAILED = "derive.", "failed"
"""If an expression fails for a row, the row's `_rescued` map gets the entry `derive.<name>: failed`."""


def inputs_of(expression: str, table: TableSettings) -> Columns:
    """Return the types of the attributes that an expression may use. Every word counts, as unused ones cost nothing."""
    kinds = {table.time: "timestamp", **declared(table)}
    return {name: kinds.get(name, "double") for name in _words(expression)} | {TIME: "timestamp"}


def unfed(table: TableSettings, attributes: Collection[str]) -> list[str]:
    """Return the derived columns that use none of these attributes, which suggests a misspelt name."""
    return [name for name, one in table.derive.items() if {TIME, table.time, *attributes}.isdisjoint(_words(one))]


def _words(expression: str) -> list[str]:
    return [word or quoted.replace("``", "`") for quoted, word in re.findall(r"`((?:``|[^`])+)`|(\w+)", expression)]


def corrected(table: TableSettings) -> set[str]:
    """Return the attributes that are derived from themselves, as in `temp: temp - 2`. Aggregates use the new value."""
    return {name for name, expression in table.derive.items() if name in inputs_of(expression, table)}


def identifier(name: str) -> str:
    return f"`{name.replace('`', '``')}`"


@contextmanager
def strictly(spark: SparkSession, table: TableSettings) -> Iterator[None]:
    """Give the expressions the same meaning in every version of Spark, and let them distinguish `rh` from `RH`."""
    before = {
        name: spark.conf.get(name) for name in ("spark.sql.ansi.enabled", "spark.sql.caseSensitive") if table.derive
    }
    try:
        for name in before:
            spark.conf.set(name, "true")
        yield
    finally:
        for name, value in before.items():
            spark.conf.set(name, str(value))


def derived_type(spark: SparkSession, table: TableSettings, name: str) -> str:
    """Return the type of a derived column, within `strictly`. Raises SparkError if its expression is invalid."""
    expression = table.derive[name]
    inputs = (f"CAST(string(id) AS {kind}) AS {identifier(one)}" for one, kind in inputs_of(expression, table).items())
    try:
        rows = spark.range(0).selectExpr(*inputs)
        kind = rows.selectExpr(expression).schema[0].dataType
        # Inside an aggregate, Spark refuses what does not depend on one row alone: sum, lag, explode and rand.
        rows.selectExpr(f"max(string(({expression}\n)))").collect()
    except PySparkException as error:
        hint = "an attribute is a number unless `columns` declares it, and a name such as `a.b` needs backticks"
        raise SparkError(f"derive.{name}: {str(error).strip().splitlines()[0][:500]} ({hint})") from None
    if not isinstance(kind, NumericType) and kind.typeName() not in ("string", "boolean"):
        raise SparkError(f"derive.{name}: the result must be a number, text or a boolean, not {kind.simpleString()}")
    return "double" if isinstance(kind, NumericType) else kind.typeName()


def guarded(expression: str, kind: str) -> tuple[str, str]:
    """Return SQL for (the expression's value, whether it failed). An error or a non-finite result gives null."""
    # Spark has no general `try`, but `try_to_binary` catches its argument's errors too. The condition is always true,
    # and keeps the optimizer from evaluating common parts beforehand. "=" marks a result that is not null.
    tried = (
        f"string(IF(isnotnull({TIME}), try_to_binary(coalesce('=' || string(({expression}\n)), ''), 'utf-8'), NULL))"
    )
    has_value = f"{tried} RLIKE '^={'-?[0-9]' * (kind == 'double')}'"
    return f"IF({has_value}, CAST(substr({tried}, 2) AS {kind}), NULL)", f"({has_value} OR {tried} = '') IS NOT TRUE"
