"""Groups a table's rows by the attributes that identify a device, so that each name is computed only once."""

import re
from collections.abc import Collection, Mapping
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from cluster.spark.numerals import PRINTED_DOUBLE
from cluster.spark.pipeline.arrays import Integers, distinct
from cluster.spark.pipeline.columns import RESCUED


def distinct_attributes(
    rows: pa.Table, names: Collection[str], sources: Mapping[str, str]
) -> tuple[list[dict[str, Any]], Integers]:
    """Return the distinct values of some attributes, and each row's index in that list.

    Args:
        sources: The attribute of each column that has another name.
    """
    columns = [one for one in rows.column_names if one != RESCUED and sources.get(one, one) in names]
    # Numeric text is in a number's column too, but names a device as text. So that column comes last, and wins.
    columns.sort(key=lambda one: rows[one].type == pa.string())
    rescued = {}
    for name in names if RESCUED in rows.column_names else ():
        if (texts := pc.map_lookup(rows[RESCUED], name, "first")).null_count < len(rows):
            rescued[f"rescued {name}"] = name
            rows = rows.append_column(f"rescued {name}", texts)

    def attributes(row: dict[str, Any]) -> dict[str, Any]:
        found = {name: _restored(row[one]) for one, name in rescued.items() if row[one] is not None}
        return found | {sources.get(one, one): row[one] for one in columns if row[one] is not None}

    combinations, indexes = distinct(rows, [*rescued, *columns])
    return [attributes(one) for one in combinations], indexes


def _restored(text: str) -> str | float | bool:
    """Convert a text from the column `_rescued` back to a boolean or a float, if Spark would print one that way."""
    if text in ("true", "false"):
        return text == "true"
    return float(text) if re.fullmatch(PRINTED_DOUBLE, text) else text
