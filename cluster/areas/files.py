"""Replaces `@FILE` in `within` and `in_zone` by the file's area or zones."""

import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from cluster.areas.features import Remark, read_features
from cluster.areas.names import OWN_ID
from cluster.areas.shapes import area_in, zones_in
from cluster.areas.stored_names import packed_parts
from cluster.errors import FilterError
from cluster.language.zones import split_zones, zones_literal, zones_of
from cluster.rules.subscription import ZONES_NEED_CONDITION

# Matches quoted text, so that an @ inside it is skipped, a call's start, or a last argument @"FILE", @'FILE' or @FILE.
_TOKEN = re.compile(
    r""""(?:[^"\\]++|\\.)*+"|'[^']*+'|`[^`]*+`|\b(?P<function>within|in_zone)\s*+\("""
    r"""|(?<=,)\s*+@(?:"([^"]++)"|'([^']++)'|([^)]++))(?=\s*\))""",
    re.DOTALL | re.IGNORECASE,
)


class AreaFile(NamedTuple):
    """An argument `@FILE` or `@FILE#CHOICE`."""

    path: Path
    choice: str
    """For `within`, the features to use. For `in_zone`, the property that names the zones."""
    has_zones: bool
    """Whether it is an argument of `in_zone`."""

    def argument(self, path: str) -> str:
        """Return the same argument with another path."""
        named = f"{path}#{self.choice}" if self.choice else path
        return f"@'{named}'" if '"' in named else f'@"{named}"'


def with_arguments(text: str, folder: Path, replacement: Callable[[AreaFile], str]) -> str:
    """Replace each `@FILE` argument in a filter or rule. A relative path starts in `folder`."""
    function = ""

    def replaced(found: re.Match[str]) -> str:
        nonlocal function
        function = found["function"] or function
        if found.lastindex is None or found["function"]:
            return found[0]
        path, choice = _split(found[found.lastindex].strip(), folder)
        return " " + replacement(AreaFile(path, choice, has_zones=function.lower() == "in_zone"))

    return _TOKEN.sub(replaced, text) if "@" in text else text


def _split(named: str, folder: Path) -> tuple[Path, str]:
    """Split FILE#CHOICE. A `#` can also be part of a path, so the longest path that exists wins."""
    ends = [len(named), *(at for at in range(len(named) - 1, 0, -1) if named[at] == "#")]
    splits = [(folder / os.path.expanduser(named[:end]), named[end + 1 :]) for end in ends]
    return next((one for one in splits if os.path.exists(one[0])), splits[:2][-1])


def with_area_files(
    text: str,
    folder: Path = Path(),
    remark: Remark | None = None,
    *,
    takes_zones: bool = True,
    adds_parts: bool = False,
) -> str:
    """Replace each `@FILE` argument by the area or zones in that GeoJSON or WKT file. Raises FilterError.

    Args:
        remark: Receives what was read and skipped. None saves the checks that lead only to remarks.
        adds_parts: Whether the text is that of a configured condition, which keeps its names (`stored_names.py`).
    """

    def replacement(file: AreaFile) -> str:
        if file.has_zones and not takes_zones:
            raise FilterError(ZONES_NEED_CONDITION)
        literal, remarks = read_literal(file, checks_shapes=remark is not None, adds_parts=adds_parts)
        if remark is not None:
            for line in remarks:
                remark(line)
        return literal

    return with_arguments(text, folder, replacement)


def with_zone_file(text: str, folder: Path) -> str:
    """Write the zones of a text, if any, to a GeoJSON file in `folder`, and return the text with `@FILE` again."""
    text, packed = split_zones(text)
    if not packed:
        return text
    zones = zones_of(packed)
    features = [
        {"type": "Feature", "id": name, "properties": rest, "geometry": {"type": "MultiPolygon", "coordinates": shapes}}
        for name, rest, shapes in zones
    ]
    file = AreaFile(folder.absolute() / f"zones-{zones.digest[:8]}.geojson", OWN_ID, has_zones=True)
    file.path.write_bytes(msgspec.json.encode({"type": "FeatureCollection", "features": features}))
    return text.replace(f'"{zones.digest}"', file.argument(str(file.path)), 1)


def read_literal(
    file: AreaFile,
    content: bytes | Mapping[str, Any] | None = None,
    *,
    checks_shapes: bool = True,
    adds_parts: bool = False,
) -> tuple[str, list[str]]:
    """Return the text that replaces an argument, and remarks. For zones, the last is a summary. Raises FilterError."""
    remarks: list[str] = []
    try:
        features = read_features(file.path.read_bytes() if content is None else content, remarks.append)
        if file.has_zones:
            zones = zones_in(features, file.choice, remarks.append, checks_shapes=checks_shapes)
            parts = packed_parts(features.features, zones) if adds_parts and not file.choice else b""
            literal = zones_literal(zones, parts)
        else:
            literal = f'"{area_in(features, file.choice, remarks.append)}"'
    except OSError as error:
        raise FilterError(f"cannot read {file.path}: {error.strerror}") from error
    except UnicodeEncodeError as error:
        raise FilterError(f"{file.path}: a property has half of a UTF-16 surrogate pair") from error
    except FilterError as error:
        raise FilterError(f"{file.path}: {error.reason}") from error
    return literal, [f"{file.path}: {line}" for line in remarks]
