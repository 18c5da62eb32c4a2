"""The columns of the tables, and the decision which attributes become columns."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

from cluster.config.pipeline import TableSettings
from cluster.errors import SparkError

Columns = dict[str, str]
"""The names of Delta Lake's types, by column."""

TIME, BATCH, RESCUED = "time", "_batch", "_rescued"
START, VERSION = "start", "version"
TEXT_MAP = "map<string,string>"

_ORIGIN = {"_publisher": "string", "_accepted": "timestamp", "_slot": "integer", "_offset": "long", BATCH: "long"}
FIXED: Columns = {TIME: "timestamp", **_ORIGIN, RESCUED: TEXT_MAP}
REJECTED: Columns = {TIME: "timestamp", **_ORIGIN, "expectation": "string", "attributes": "string"}
AGGREGATE: Columns = {
    "key": "string",
    "quantity": "string",
    START: "timestamp",
    "readings": "long",
    **dict.fromkeys(("mean", "min", "max", "sum"), "double"),
    VERSION: "long",
}

ATTRIBUTES_MAX = 500
NAME = r"[^\x00-\x20\x7f,;{}()=`]{1,255}"
"""The names that every reader of Delta Lake accepts. Python and Java read this pattern alike."""


def attributes_of(columns: Mapping[str, str]) -> Columns:
    return {name: kind for name, kind in columns.items() if name not in FIXED}


def with_declared(columns: Columns, table: TableSettings) -> Columns:
    """Add the key and the declared columns, unless they clash with an existing column.

    Raises:
        SparkError: No table can have a column of that name.
    """
    declared = _declared(table)
    for name in declared:
        if not re.fullmatch(NAME, name) or name.lower() in FIXED:
            raise SparkError(
                f"`{name}` cannot be the key or a column: a name has no spaces and none of ,;{{}}()=`, "
                f"and is none of {', '.join(FIXED)}"
            )
    return _extended(columns, declared.items(), len(columns) + len(declared))


def clashing(columns: Columns, table: TableSettings) -> list[str]:
    """Return the settings that declare a column differently from how the table has it."""
    present = with_declared(columns, table)
    return [f"columns.{name}" for name, kind in _declared(table).items() if present.get(name) != kind]


def with_found(columns: Columns, found: Iterable[tuple[str, str]], table: TableSettings) -> Columns:
    """Add the attributes that can be columns. `found` has names and types in the order of their first appearance."""
    usable = ((name, kind) for name, kind in found if name != table.time and re.fullmatch(NAME, name))
    return _extended(columns, usable, len(FIXED) + ATTRIBUTES_MAX)


def has_space(columns: Columns) -> bool:
    return len(columns) < len(FIXED) + ATTRIBUTES_MAX


def _declared(table: TableSettings) -> Columns:
    return {table.key: "string", **table.columns}


def _extended(columns: Columns, more: Iterable[tuple[str, str]], count_max: int) -> Columns:
    columns, taken = dict(columns), {name.lower() for name in columns}
    for name, kind in more:
        if len(columns) < count_max and name.lower() not in taken:
            columns[name] = kind
            taken.add(name.lower())
    return columns
