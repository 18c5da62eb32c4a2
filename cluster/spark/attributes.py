"""Selects a publication attribute as a single column, regardless of the type it was published with.

    matched.agg(f.max(number("t")))                     matched.groupBy(text("station"))

The matched output stores attributes by type, so a sensor that sends 20 and then 21.5 appears in both `integers` and
`numbers`.
"""

from __future__ import annotations

from pyspark.sql import Column
from pyspark.sql import functions as F


def number(name: str | Column) -> Column:
    """Return a numeric attribute as a double column, null where it is missing or not a number."""
    return F.coalesce(F.col("numbers")[name], F.col("integers")[name].cast("double"))


def text(name: str | Column) -> Column:
    """Return a text or numeric attribute as a string column. Whole floats have no decimal point: 28.0 is "28"."""
    part = F.col("numbers")[name]
    whole = F.when((part == F.floor(part)) & (F.abs(part) < 2.0**53), part.cast("bigint").cast("string"))
    return F.coalesce(
        F.col("strings")[name], F.col("integers")[name].cast("string"), whole, F.col("numbers")[name].cast("string")
    )
