"""Finds the settings that name files. They are the fields of the type `File`."""

from collections.abc import Callable, Iterator
from functools import cache
from typing import Any, get_args, get_origin

from msgspec.structs import asdict, fields, replace

from cluster.config.base import File, Settings


def with_resolved_files[Section: Settings](section: Section, resolve: Callable[[str], str | None]) -> Section:
    """Replace each path that is set in a section or its subsections by what `resolve` returns for it."""

    def resolved(value: Any) -> Any:
        if isinstance(value, list):
            return [resolved(one) for one in value]
        if isinstance(value, dict):
            return {name: resolved(one) for name, one in value.items()}
        return with_resolved_files(value, resolve) if isinstance(value, Settings) else value

    files = _file_fields(type(section))
    changes = {
        name: resolve(value) if name in files and isinstance(value, str) else resolved(value)
        for name, value in asdict(section).items()
    }
    return replace(section, **changes)


@cache
def _file_fields(kind: type[Settings]) -> set[str]:
    return {field.name for field in fields(kind) if File in (field.type, *get_args(field.type))}


def file_keys(kind: Any, keys: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    """Yield the keys that lead to each file in a settings class.

    `*` stands for a name that the user chooses. The elements of a list have the list's keys.
    """
    if kind == File:
        yield keys
    elif get_origin(kind) is dict:
        yield from file_keys(get_args(kind)[1], (*keys, "*"))
    elif get_origin(kind) is not None:
        for inner in get_args(kind):
            yield from file_keys(inner, keys)
    elif isinstance(kind, type) and issubclass(kind, Settings):
        for field in fields(kind):
            yield from file_keys(field.type, (*keys, field.encode_name))
