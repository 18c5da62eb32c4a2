"""Reads the attributes that name a device from a table's rows, so that Python names each device only once."""

from collections.abc import Collection, Mapping
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from cluster.spark.pipeline.arrays import Integers, distinct
from cluster.spark.pipeline.columns import RESCUED


def distinct_attributes(
    rows: pa.Table, names: Collection[str], sources: Mapping[str, str]
) -> tuple[list[dict[str, Any]], Integers]:
    """Return the distinct values of some attributes, and each row's index in that list.

    Args:
        sources: The attribute of each column that has another name.
    """
    # A later column overrides an earlier one. Numeric text is in a number's column too, but names as text.
    columns = [one for one in rows.column_names if one != RESCUED and sources.get(one, one) in names]
    columns.sort(key=lambda one: rows[one].type == pa.string())
    attribute_of = {one: sources.get(one, one) for one in columns}
    for name in names if RESCUED in rows.column_names else ():
        rescued = pc.map_lookup(rows[RESCUED], name, "first")
        if rescued.null_count < len(rows):
            # As in `station_name`, a boolean names no device, and 28.0 names "28".
            text = pc.replace_substring_regex(rescued, r"^(?:true|false|(-?\d{1,7})\.0)$", r"\1")
            rows = rows.append_column(f"rescued {name}", text)
            attribute_of = {f"rescued {name}": name} | attribute_of
    combinations, indexes = distinct(rows, list(attribute_of))
    found = [{attribute_of[one]: value for one, value in row.items() if value is not None} for row in combinations]
    return found, indexes
