"""Selects a publication attribute as a single column, regardless of the type it was published with.

    matched.select(text("station"), number("t"), flag("door")).groupBy("station").max("t")

The matched output stores attributes by type, so a sensor that sends 20 and then 21.5 appears in both `integers` and
`numbers`. Each column is named after its attribute, unless the name is itself given as a column.
"""

import operator
import re
from collections.abc import Callable, Sequence

from pyspark.sql import Column
from pyspark.sql import functions as F

from cluster.spark.numerals import DECIMAL, IDENTIFIER


def number(name: str | Column) -> Column:
    """Return an attribute as a double column, null where it is neither a number nor numeric text such as "90.0"."""
    return _named(F.coalesce(sent_number(name), numeric_text(F.col("strings")[name])), name)


def sent_number(name: str | Column) -> Column:
    """Return an attribute as a double column, null unless it was published as a number, as filters require."""
    return F.coalesce(F.col("numbers")[name], F.col("integers")[name].cast("double"))


def numeric_text(value: Column) -> Column:
    """Convert a string column to doubles. Non-numeric strings and identifiers such as "0042" become null."""
    # Spaces, signs and digits sort before ":", so most text fails early.
    return F.when((value < ":") & value.rlike(DECIMAL) & ~value.rlike(IDENTIFIER), value.cast("double"))


def has(name: str | Column) -> Column:
    """Return whether an attribute is a number or text."""
    return any_of([F.col(one)[name].isNotNull() for one in ("numbers", "integers", "strings")])


def text(name: str | Column) -> Column:
    """Return a text or numeric attribute as a string column. Whole floats have no decimal point: 28.0 is "28"."""
    double = F.col("numbers")[name]
    whole = F.when((double == F.rint(double)) & (F.abs(double) < 2.0**53), double.cast("bigint").cast("string"))
    as_text = F.coalesce(F.col("strings")[name], F.col("integers")[name].cast("string"), whole, double.cast("string"))
    return _named(as_text, name)


def flag(name: str | Column) -> Column:
    """Return a boolean attribute as a column, null where it is missing or not a boolean."""
    return _named(F.col("flags")[name], name)


def any_of(conditions: Sequence[Column]) -> Column:
    """Combine boolean columns with OR. An empty list gives false."""
    return joined(conditions, operator.or_) if conditions else F.lit(False)


def all_of(conditions: Sequence[Column]) -> Column:
    """Combine boolean columns with AND. An empty list gives true."""
    return joined(conditions, operator.and_) if conditions else F.lit(True)


def joined(conditions: Sequence[Column], join: Callable[[Column, Column], Column]) -> Column:
    """Combine columns as a balanced tree, because a long chain exceeds the nesting limit of Spark Connect."""
    half = len(conditions) // 2
    return join(joined(conditions[:half], join), joined(conditions[half:], join)) if half else conditions[0]


def let(value: Column, use: Callable[[Column], Column]) -> Column:
    """Return `use(value)`, evaluating `value` only once. Spark would copy its expression for each use.

    Spark interprets both expressions instead of generating code for them. Use this for long and rare cases, whose code
    would exceed Java's 64 KB per method.
    """
    return F.transform_values(F.create_map(F.lit(0), value), lambda _, bound: use(bound))[0]


def literal(value: str) -> str:
    """Return text as SQL. Spark would replace `${name}` even inside quotes."""
    return "'" + re.sub(r"[\x00-\x1f'\\$]", lambda one: rf"\u{ord(one[0]):04x}", value) + "'"


def _named(column: Column, name: str | Column) -> Column:
    return column.alias(name) if isinstance(name, str) else column
