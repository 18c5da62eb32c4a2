"""Convert YAML files to typed settings, with errors that name the file, line and key."""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec

from cluster.errors import ConfigError

if TYPE_CHECKING:
    from cluster.yaml_lines import Lines

Places = tuple[str | int, ...]
"""The path to a value in a YAML document, such as ("limits", 3, "name")."""

CONFIG_BYTES = 1 << 20

T = TypeVar("T")


def settings_from(document: Any, kind: type[T], source: str, lines: Lines | None = None, within: Places = ()) -> T:
    """Convert a parsed YAML document to the settings class `kind`.

    Args:
        within: The path of `document` inside the file that `lines` describes.

    Raises:
        ConfigError: The document is invalid. The message names the source and the key.
    """
    try:
        return msgspec.convert(document, kind) if lines is None else lines.convert(document, kind, within)
    except msgspec.ValidationError as error:
        path, text = describe(error, kind)
        raise ConfigError(problem_at(source, lines, (*within, *path), text)) from error


def read_yaml(path: str | Path) -> Any:
    """Parse a YAML file of at most CONFIG_BYTES. Raises ConfigError, which names the file."""
    return read_lines(path).value


def read_lines(path: str | Path) -> Lines:
    """Parse a YAML file like `read_yaml`, but keep the line number of each value."""
    from cluster.yaml_lines import Lines  # PyYAML need not be installed on clients

    try:
        text = Path(path).read_bytes()
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from error
    return Lines(text, str(path), CONFIG_BYTES)


def describe(error: msgspec.ValidationError, kind: Any) -> tuple[Places, str]:
    """Return the path of the value that failed to convert to `kind`, and a message that suggests valid input."""
    text, _, place = str(error).partition(" - at `")
    path = path_of(place.rstrip("`").removeprefix("$"))
    types = _types_at(kind, path)
    if unknown := re.fullmatch(r"Object contains unknown field `(.*)`", text):
        keys = [field.encode_name for one in types for field in getattr(one, "fields", ())]
        for key in () if not path or difflib.get_close_matches(unknown[1], keys) else keys:
            inside = _types_at(kind, (*path, key)) + _types_at(kind, (*path, key, 0))
            if any(field.encode_name == unknown[1] for one in inside for field in getattr(one, "fields", ())):
                return (*path, unknown[1]), f"no such key (there is one in {key_of((*path, key))})"
        return (*path, unknown[1]), no_such_key(unknown[1], keys)
    if re.fullmatch(r"Expected `str( \| null)?`, got `object`", text):
        text += "; put text that begins with { in quotes"
    literals = sorted({str(value) for one in types for value in getattr(one, "values", ())})
    return path, f"{text}; allowed are {', '.join(literals)}" if literals else text


def no_such_key(key: str, allowed: Iterable[str]) -> str:
    """Return the message for an unknown key, suggesting the most similar allowed key."""
    near = difflib.get_close_matches(key, allowed, 1)
    return f"no such key (did you mean {near[0]}?)" if near else "no such key"


def _types_at(kind: Any, path: Places) -> list[Any]:
    """Return the types that are allowed at a path in the YAML document, as `msgspec.inspect` objects.

    `kind` is the settings class of the whole document.
    """
    from msgspec import inspect  # only needed for errors, and slow to import

    def alternatives(types: Iterable[Any]) -> list[Any]:
        return [inner for outer in types for inner in getattr(outer, "types", (outer,))]

    types = alternatives([inspect.type_info(kind)])
    for part in path:
        fields = [field.type for one in types for field in getattr(one, "fields", ()) if field.encode_name == part]
        types = alternatives([*fields, *(one.item_type for one in types if hasattr(one, "item_type"))])
    return types


def key_of(path: Places) -> str:
    return "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in path).removeprefix(".")


def problem_at(source: str, lines: Lines | None, path: Places, text: str) -> str:
    """Return an error message in the form `file:line: key: text`."""
    return f"{place_of(source, lines, path)}{key_of(path) + ': ' if path else ''}{text}"


def path_of(key: str) -> Places:
    """Split a key such as `limits[3].name` into ("limits", 3, "name")."""
    return tuple(int(part[1:-1]) if part.startswith("[") else part for part in re.findall(r"\[\d+\]|[^.\[\]]+", key))


def place_of(source: str, lines: Lines | None, path: Places) -> str:
    return f"{source}: " if lines is None else f"{source}:{lines.line(path)}: "
