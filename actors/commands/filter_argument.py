"""Reads the area of `within(lat, lon, @FILE)` in a command's filter from a file."""

from __future__ import annotations

import re
from pathlib import Path

import click

from cluster.errors import FilterError

# Matches quoted text, so that an @ inside it is skipped, or a last argument @"FILE", @'FILE' or @FILE.
_QUOTED_OR_FILE = re.compile(
    r""""(?:[^"\\]++|\\.)*+"|'[^']*+'|`[^`]*+`|(?<=,)\s*+@(?:"([^"]++)"|'([^']++)'|([^)]++))(?=\s*\))""", re.DOTALL
)


def with_area_files(text: str) -> str:
    """Replace each `@FILE` argument in a filter by the area in that GeoJSON or WKT file. Raises FilterError."""

    def area(found: re.Match[str]) -> str:
        if found.lastindex is None:  # quoted text; only a file's name is captured
            return found[0]
        from cluster.language.polygon_input import canonical_area

        path = Path(found[found.lastindex].strip()).expanduser()
        try:
            return f' "{canonical_area(path.read_text("utf-8-sig"))}"'
        except OSError as error:
            raise FilterError(f"cannot read {path}: {error.strerror}") from error
        except UnicodeDecodeError as error:
            raise FilterError(f"{path} is not GeoJSON or WKT in UTF-8") from error
        except FilterError as error:
            raise FilterError(f"{path}: {error.reason}") from error

    return _QUOTED_OR_FILE.sub(area, text) if "@" in text else text


def expand_area_files(ctx: click.Context, parameter: click.Parameter, value: str | tuple[str, ...] | None) -> object:
    """Read the `@FILE` areas of a click parameter that holds one filter or several."""
    try:
        if isinstance(value, tuple):
            return tuple(map(with_area_files, value))
        return value and with_area_files(value)
    except FilterError as error:
        raise click.BadParameter(error.reason) from error
