"""Convert YAML files to typed settings, with errors that name the file, line and key."""

from __future__ import annotations

import difflib
import functools
import re
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from pathlib import Path
from types import UnionType
from typing import TYPE_CHECKING, Annotated, Any, TypeVar, Union, get_args, get_origin

import msgspec

from cluster.errors import ConfigError

if TYPE_CHECKING:
    from cluster.helpers.yaml_lines import Lines

Places = tuple[str | int, ...]
"""The path to a value in a YAML document, such as ("limits", 3, "name")."""

CONFIG_BYTES = 1 << 20
ERRORS_SHOWN = 20

T = TypeVar("T")


def settings_from(document: Any, kind: type[T], source: str, lines: Lines | None = None, within: Places = ()) -> T:
    """Convert a parsed YAML document to the settings class `kind`.

    Args:
        within: The path of `document` inside the file that `lines` describes.

    Raises:
        ConfigError: The document is invalid. The message names the source and the key of the first ERRORS_SHOWN errors.
    """
    try:
        return _converted(document, kind, lines, within)
    except msgspec.ValidationError as error:

        def unknown_key(path: Places, allowed: list[str]) -> str:
            return _unknown_key(kind, path[len(within) : -1], str(path[-1]))

        found = list(islice(type_errors(document, kind, lines, within, unknown_key), ERRORS_SHOWN + 1))
        if not found:  # the error concerns a whole section or list, such as its length
            path, text = describe(error, kind)
            found = [((*within, *path), text)]
        problems = [problem_at(source, lines, path, text) for path, text in found[:ERRORS_SHOWN]]
        raise ConfigError("\n".join(problems + ["and more errors"] * (len(found) > ERRORS_SHOWN))) from error


def _converted(document: Any, kind: type[T], lines: Lines | None, within: Places) -> T:
    return msgspec.convert(document, kind) if lines is None else lines.convert(document, kind, within)


def type_errors(
    value: Any, kind: Any, lines: Lines | None, path: Places, unknown_key: Callable[[Places, list[str]], str]
) -> Iterator[tuple[Places, str]]:
    """Yield the path and the message of every unknown key, missing key and invalid value in a document.

    msgspec alone would stop at the first error.

    Args:
        kind: The expected type, as an annotation.
        path: The path of `value` inside the file that `lines` describes.
        unknown_key: Returns the message for a key, given its path and the keys that are allowed there.
    """
    kinds = _alternatives(kind)
    sections = [one for one in kinds if _is_section(one)]
    items = [get_args(one)[0] for one in kinds if get_origin(one) in (list, tuple)]
    if isinstance(value, dict) and sections:
        yield from _section_errors(value, sections, lines, path, unknown_key)
    elif isinstance(value, list) and items and any(map(_is_section, _alternatives(items[0]))):
        for place, one in enumerate(value):
            yield from type_errors(one, items[0], lines, (*path, place), unknown_key)
    else:
        # msgspec checks a plain value, and also one that should be a section but is not.
        try:
            _converted(value, kind, lines, path)
        except msgspec.ValidationError as error:
            below, text = describe(error, kind)
            yield (*path, *below), text


def _section_errors(
    value: dict[str, Any],
    sections: list[Any],
    lines: Lines | None,
    path: Places,
    unknown_key: Callable[[Places, list[str]], str],
) -> Iterator[tuple[Places, str]]:
    section = sections[0]
    # The tag selects one class of a union, such as a trigger's. Without a valid tag, the other keys cannot be checked.
    if (tag := section.__struct_config__.tag_field) is not None:
        by_tag = {str(one.__struct_config__.tag): one for one in sections}
        if (section := by_tag.get(str(value.get(tag)))) is None:
            what = f"{value[tag]!r}" if tag in value else "missing"
            yield (*path, tag), f"{what}; allowed are {', '.join(sorted(by_tag))}"
            return
    fields = {field.encode_name: field for field in msgspec.structs.fields(section)}
    allowed = sorted([*fields, *([tag] if tag else [])])
    for key, one in value.items():
        if key in fields:
            yield from type_errors(one, fields[key].type, lines, (*path, key), unknown_key)
        elif key != tag and section.__struct_config__.forbid_unknown_fields:
            yield (*path, key), unknown_key((*path, key), allowed)
    for key, field in fields.items():
        if field.required and key not in value:
            yield path, f"{key} is missing"


def _alternatives(kind: Any) -> list[Any]:
    """Return the members of a union, or the type itself, without constraints."""
    if get_origin(kind) is Annotated:
        return _alternatives(get_args(kind)[0])
    if get_origin(kind) in (Union, UnionType):
        return [inner for member in get_args(kind) for inner in _alternatives(member)]
    return [kind]


def _is_section(kind: Any) -> bool:
    return isinstance(kind, type) and issubclass(kind, msgspec.Struct)


def read_yaml(path: str | Path) -> Any:
    """Parse a YAML file of at most CONFIG_BYTES. Raises ConfigError, which names the file."""
    return read_lines(path).value


def read_lines(path: str | Path) -> Lines:
    """Parse a YAML file like `read_yaml`, but keep the line number of each value."""
    from cluster.helpers.yaml_lines import Lines  # PyYAML need not be installed on clients

    try:
        text = Path(path).read_bytes()
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from error
    return Lines(text, str(path), CONFIG_BYTES)


def describe(error: msgspec.ValidationError, kind: Any) -> tuple[Places, str]:
    """Return the path of the value that failed to convert to `kind`, and a message that suggests valid input."""
    text, _, place = str(error).partition(" - at `")
    path = path_of(place.rstrip("`").removeprefix("$"))
    if unknown := re.fullmatch(r"Object contains unknown field `(.*)`", text):
        return (*path, unknown[1]), _unknown_key(kind, path, unknown[1])
    if re.fullmatch(r"Expected `str( \| null)?`, got `object`", text):
        text += "; put text that begins with { in quotes"
    literals = sorted({str(value) for one in _types_at(kind, path) for value in getattr(one, "values", ())})
    return path, f"{text}; allowed are {', '.join(literals)}" if literals else text


def _unknown_key(kind: Any, path: Places, unknown: str) -> str:
    """Return the message for an unknown key in the section at `path`, suggesting a similar key or a subsection."""
    keys = [field.encode_name for one in _types_at(kind, path) for field in getattr(one, "fields", ())]
    for key in () if not path or difflib.get_close_matches(unknown, keys) else keys:
        inside = _types_at(kind, (*path, key)) + _types_at(kind, (*path, key, 0))
        if any(field.encode_name == unknown for one in inside for field in getattr(one, "fields", ())):
            return f"no such key (there is one in {key_of((*path, key))})"
    return no_such_key(unknown, keys)


def no_such_key(key: str, allowed: Iterable[str]) -> str:
    """Return the message for an unknown key, suggesting the most similar allowed key."""
    near = difflib.get_close_matches(key, allowed, 1)
    return f"no such key (did you mean {near[0]}?)" if near else "no such key"


@functools.cache
def _type_info(kind: Any) -> Any:
    from msgspec import inspect  # only needed for errors, and slow to import

    return inspect.type_info(kind)


def _types_at(kind: Any, path: Places) -> list[Any]:
    """Return the types that are allowed at a path in the YAML document, as `msgspec.inspect` objects.

    `kind` is the settings class of the whole document.
    """

    def alternatives(types: Iterable[Any]) -> list[Any]:
        return [inner for outer in types for inner in getattr(outer, "types", (outer,))]

    types = alternatives([_type_info(kind)])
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
