"""Convert YAML files to typed settings, with errors that name the file, line and key."""

from __future__ import annotations

import difflib
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, get_args, get_type_hints

import msgspec

from cluster.config.sections import (
    Settings,
)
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
        raise ConfigError(_readable(error, kind, source, lines, within)) from error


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


def _readable(error: msgspec.ValidationError, kind: type, source: str, lines: Lines | None, within: Places) -> str:
    """Reformat a msgspec validation error as `file:line: key: problem`, suggesting a fix for a misspelt key."""
    text, _, place = str(error).partition(" - at `")
    key = place.rstrip("`").removeprefix("$").lstrip(".")
    unknown = re.fullmatch(r"Object contains unknown field `(.*)`", text)
    if unknown is not None:
        wrong = unknown[1]
        near = difflib.get_close_matches(wrong, _keys(kind, path_of(key)), 1)
        key = f"{key}.{wrong}".removeprefix(".")
        text = "no such key" + (f" (did you mean {near[0]}?)" if near else "")
    path = (*within, *path_of(key))
    key = ".".join(filter(None, (*map(str, within), key)))
    return f"{place_of(source, lines, path)}{key + ': ' if key else ''}{text}"


def _keys(kind: type, path: Places) -> tuple[str, ...]:
    """Return the keys allowed in the section at `path`, or () if the path leads into a list."""
    for part in path:
        hint = get_type_hints(kind).get(str(part)) if issubclass(kind, Settings) else None
        below = [one for one in (hint, *get_args(hint)) if isinstance(one, type) and issubclass(one, Settings)]
        if not below:
            return ()
        kind = below[0]
    return kind.__struct_fields__ if issubclass(kind, Settings) else ()


def path_of(key: str) -> Places:
    """Split a key such as `limits[3].name` into ("limits", 3, "name")."""
    return tuple(int(part[1:-1]) if part.startswith("[") else part for part in re.findall(r"\[\d+\]|[^.\[\]]+", key))


def place_of(source: str, lines: Lines | None, path: Places) -> str:
    return f"{source}: " if lines is None else f"{source}:{lines.line(path)}: "
