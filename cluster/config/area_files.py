"""Reads the files that the filters of conditions and sinks name as `@FILE`.

The configuration then holds the areas themselves, because the cluster may run on machines that lack the files.
"""

from collections.abc import Callable, Iterator
from copy import deepcopy
from pathlib import Path
from typing import TYPE_CHECKING, Any

from cluster.config.documents import problem_at
from cluster.errors import ConfigError, FilterError

if TYPE_CHECKING:
    from cluster.helpers.yaml_lines import Lines

FILTER_KEYS = r"conditions/[^/]*(/filter)?|sinks/[^/]*/filter"
"""Matches the keys, joined by slashes, of the settings that can have `@FILE`."""


def _filters_with_at(document: Any) -> Iterator[tuple[tuple[str, ...], str]]:
    for section in ("conditions", "sinks") if isinstance(document, dict) else ():
        for name, given in document[section].items() if isinstance(document.get(section), dict) else ():
            keys, text = ((name, "filter"), given.get("filter")) if isinstance(given, dict) else ((name,), given)
            if isinstance(text, str) and "@" in text:
                yield (section, *keys), text


def may_name_files(document: Any) -> bool:
    return any(_filters_with_at(document))


def with_areas(document: Any, folder: Path, lines: Lines, remark: Callable[[str], object] | None) -> Any:
    """Return a configuration's document with the areas and zones in place of their files. Raises ConfigError."""
    from cluster.areas.files import with_area_files  # most commands need no filter language

    changed = deepcopy(document)
    for keys, text in _filters_with_at(document):
        holder = changed
        for key in keys[:-1]:
            holder = holder[key]
        try:
            holder[keys[-1]] = with_area_files(
                text, folder, remark, takes_zones=keys[0] == "conditions", adds_parts=True
            )
        except FilterError as error:
            raise ConfigError(problem_at(lines.source, lines, keys, error.reason)) from error
    return changed
