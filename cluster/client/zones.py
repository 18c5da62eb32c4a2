"""Builds the rule text for a condition that watches a set of zones."""

import os
from collections.abc import Mapping
from pathlib import Path

from cluster.client.notices import LOG
from cluster.errors import FilterError


def in_zone(latitude: str, longitude: str, zones: object, *, name_by: str | None = None) -> str:
    """Return the rule text `in_zone(...)` for a set of named zones, to be passed to `define` as `when=`.

    Anything that is skipped, such as a marker, is logged as a warning.

    Args:
        latitude: The attribute with a reading's latitude.
        longitude: The attribute with its longitude.
        zones: The path of a GeoJSON or WKT file; or GeoJSON as a dict, as text or as an object with
            `__geo_interface__`, such as a GeoDataFrame.
        name_by: The property that names the zones. By default, a usual one such as `name`.

    Raises:
        FilterError: The file is unreadable or invalid, or the zones exceed a limit.
    """
    from cluster.areas.files import AreaFile, read_literal  # slow to import
    from cluster.language.printer import name_text

    source, path = getattr(zones, "__geo_interface__", zones), Path("the zones")
    content: bytes | Mapping[str, object] | None = None
    if isinstance(source, str) and source.lstrip("\ufeff \t\r\n").startswith("{"):
        content = source.encode(errors="replace")
    elif isinstance(source, str | os.PathLike):
        path = Path(source).expanduser()
    elif isinstance(source, Mapping):
        content = source
    else:
        raise FilterError(f"zones are a path or GeoJSON, not {type(zones).__name__}")
    literal, (*warnings, summary) = read_literal(AreaFile(path, name_by or "", has_zones=True), content)
    for warning in warnings:
        LOG.warning("%s", warning)
    LOG.info("%s", summary)
    return f"in_zone({name_text(latitude)}, {name_text(longitude)}, {literal})"
