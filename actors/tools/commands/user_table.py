"""Reads a list of users from a CSV file, for `kittiwake user import`."""

import dataclasses
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

from cluster.config.documents import ERRORS_SHOWN
from cluster.readings.cells import ColumnKind
from cluster.readings.source import Publication, ReadingsError
from cluster.readings.table_form import TableOptions
from cluster.readings.tabular import CsvFile
from cluster.users.document import attribute_error
from cluster.users.names import user_name_error
from cluster.users.template import AttributeValue

USERS_MAX: Final = 50_000
NAME_COLUMNS: Final = ("user", "username", "user_name", "login", "name")
"""The columns that can hold the user name, in order of preference."""
_FIELDS: Final = {
    **{name: name for name in ("role", "certificate", "listeners", "disabled")},
    **dict.fromkeys(("password", "passwd", "pass", "pwd", "secret", "passwort", "contraseña"), "password"),
}
"""The columns that are not attributes. An attribute is stored in clear, so a password has many spellings."""
_CREDENTIAL: Final = re.compile(r"passw|passphrase|kennwort|contraseña|(^|[_-])(pwd|secret|token|api[_-]?key)($|[_-])")
"""Matches the other columns that probably hold a credential, such as `MQTT password`."""
_TRUTH: Final = {"true": True, "yes": True, "1": True, "x": True, "false": False, "no": False, "0": False, "": False}


class UserRow(NamedTuple):
    """One user of the list. A field is None if the list has no such column."""

    name: str
    role: str
    password: str
    certificate: str | None
    listeners: tuple[str, ...] | None
    disabled: bool | None
    attributes: dict[str, AttributeValue]


class UserTable(NamedTuple):
    rows: list[UserRow]
    attributes: list[str]
    """The names of the attribute columns."""
    notes: list[str]
    """How the file was read, and what was left out."""


def read_user_table(path: Path, options: TableOptions, name_column: str | None) -> UserTable:
    """Read all users of the file. Raises ReadingsError, which lists the invalid rows."""
    # The first pass only finds the columns, so an ambiguous number must not fail it.
    columns = [one for one in CsvFile(path, dataclasses.replace(options, decimal=".")).form.columns if one is not None]
    fields, attributes = _meanings(path, [one.name for one in columns], name_column)
    # A name or password such as `007` must not be read as a number, and an attribute cannot be a boolean.
    as_text = (one.name for one in columns if one.name in fields.values() or one.kind is ColumnKind.TRUTH)
    table = CsvFile(path, dataclasses.replace(options, text=(*options.text, *as_text)))
    rows: dict[str, UserRow] = {}
    errors = []
    for count, cells in enumerate(table, 1):
        if count > USERS_MAX:
            raise ReadingsError(f"{path}: more than {USERS_MAX:,} users; use tokens or certificates for so many")
        try:
            row = _row(cells, fields, attributes)
            if rows.setdefault(row.name, row) != row:
                raise ValueError("is listed twice, with different values")
        except ValueError as error:
            errors.append(f"{path}: user {count} of the list, {str(cells.get(fields['name'], ''))[:64]!r}: {error}")
    if not errors:
        # A last pass reads all cells as text, to find different cells that have become the same number.
        as_written = CsvFile(path, dataclasses.replace(options, text=tuple(one.name for one in columns)))
        errors += (f"{path}: {one}" for one in _merged_values(as_written, rows, fields["name"], attributes))
    notes = table.report.notes
    errors += map(str, (*table.report.troubles, *(note for kind, note in notes.items() if kind == "joined")))
    if errors or not rows:
        raise ReadingsError(listed(errors) or f"{path}: lists no user")
    kinds = {one.name: one.kind.value for one in table.form.columns if one is not None}
    found = ", ".join(f"{{user.{name}}} ({kinds[column]})" for name, column in attributes.items()) or "none"
    read_as = [f"read as: {table.read_as}"] if table.read_as else []
    summary = f"names from the column {fields['name']!r}; attributes: {found}"
    return UserTable(list(rows.values()), list(attributes), [*read_as, summary, *map(str, notes.values())])


def listed(errors: list[str]) -> str:
    """Return the first errors, one per line, and the number of the others."""
    more = len(errors) - ERRORS_SHOWN
    return "\n".join(errors[:ERRORS_SHOWN] + [f"and {more} more errors"] * (more > 0))


def _merged_values(
    as_written: CsvFile, rows: dict[str, UserRow], name_column: str, attributes: dict[str, str]
) -> Iterable[str]:
    """Report the columns in which different cells are the same number, which would give two customers one identity."""
    spellings: dict[tuple[str, AttributeValue], object] = {}
    errors: dict[str, str] = {}
    for cells in as_written:
        row = rows.get(str(cells.get(name_column)))
        for name, value in row.attributes.items() if row else ():
            column = attributes[name]
            text = cells.get(column)
            if not isinstance(value, str) and (other := spellings.setdefault((name, value), text)) != text:
                errors[name] = (
                    f"{other!r} and {text!r} in the column {column!r} are the same number; "
                    "write them alike, or keep them apart by naming the column with --text"
                )
    return errors.values()


def _key(column: str) -> str:
    """Return a column's name as an attribute's name: `Customer ID` becomes `customer_id`."""
    return "_".join(re.findall(r"[\w-]+", column.lower()))


def _meanings(path: Path, columns: list[str], name_column: str | None) -> tuple[dict[str, str], dict[str, str]]:
    """Return the column of each of the user's fields, and of each attribute."""
    by_key: dict[str, str] = {}
    for column in columns:
        key = _FIELDS.get(_key(column), _key(column))
        if reason := attribute_error(key, column):
            raise ReadingsError(f"{path}: the column {column[:80]!r}: {reason}")
        if key not in _FIELDS and _CREDENTIAL.search(key):
            raise ReadingsError(
                f"{path}: the column {column!r} would become an attribute, which is stored in clear; "
                "call it `password` if it has the users' passwords, and otherwise rename or remove it"
            )
        if by_key.setdefault(key, column) != column:
            raise ReadingsError(f"{path}: the columns {by_key[key]!r} and {column!r} both mean {key}; rename one")
    named = next((key for key in (NAME_COLUMNS if name_column is None else [_key(name_column)]) if key in by_key), None)
    if named is None:
        raise ReadingsError(
            f"{path}: no column is called {name_column or 'user or name'}; found {', '.join(columns)[:200]}. "
            "--name-column COLUMN chooses the column with the user names"
        )
    fields = {"name": by_key.pop(named)}
    fields |= {key: by_key.pop(key) for key in list(by_key) if key in _FIELDS}
    return fields, by_key


def _row(cells: Publication, fields: dict[str, str], attributes: dict[str, str]) -> UserRow:
    """Convert one row. Raises ValueError."""
    texts = {field: str(cells.get(column, "")) for field, column in fields.items()}
    if reason := user_name_error(texts["name"]):
        raise ValueError(reason)
    if not all(text.isprintable() for text in texts.values()):
        raise ValueError("a cell has a line break or another control character")
    if texts.get("disabled", "").lower() not in _TRUTH:
        raise ValueError(f"disabled is {texts['disabled']!r}; expected true or false")
    values: dict[str, AttributeValue] = {}
    for name, column in attributes.items():
        if (value := cells.get(column)) is not None:
            if reason := attribute_error(name, value):
                raise ValueError(f"{column}: {reason}")
            values[name] = str(value).lower() if isinstance(value, bool) else value
    return UserRow(
        name=texts["name"],
        role=texts.get("role", ""),
        password=texts.get("password", ""),
        certificate=texts.get("certificate"),
        listeners=tuple(re.findall(r"[^\s,;]+", texts["listeners"])) if "listeners" in texts else None,
        disabled=_TRUTH[texts["disabled"].lower()] if "disabled" in texts else None,
        attributes=values,
    )
