"""Expands the key template of `kittiwake pub` and of HTTP, in which `{NAME}` is replaced by an attribute's value."""

from __future__ import annotations

import re

from cluster.errors import RejectedError
from cluster.readings.source import Publication
from cluster.wire.frames import KEY_BYTES

_PLACE = re.compile(r"\{([^{}]+)\}")


def key_of(template: str, reading: Publication, option: str = "--key") -> str:
    """Fill in a template from a reading. Raises RejectedError, naming `option`, if it gives no valid key."""

    def value(place: re.Match[str]) -> str:
        found = reading.get(place[1])
        if found is None:
            raise RejectedError(f"{option} needs the attribute {place[1]!r}, which the reading does not have")
        return str(found).lower() if isinstance(found, bool) else str(found)

    key = _PLACE.sub(value, template)
    size = len(key.encode(errors="replace"))
    if not 0 < size <= KEY_BYTES:
        raise RejectedError(f"{option} gives a key of {size:,} bytes; allowed are 1 to {KEY_BYTES:,}")
    if not key.isprintable():
        raise RejectedError(f"{option} gives {key!r}, which is not printable")
    return key
