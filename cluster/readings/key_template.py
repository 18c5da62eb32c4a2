"""Expands the key template of `kittiwake pub` and of HTTP, in which `{NAME}` is replaced by an attribute's value."""

import re
from collections import Counter
from functools import lru_cache

from cluster.errors import RejectedError
from cluster.readings.source import Publication
from cluster.wire.frames import KEY_BYTES

_PLACE = re.compile(r"\{([^{}]+)\}")


@lru_cache(maxsize=16)
def _parts(template: str) -> tuple[int, Counter[str]]:
    """Return the size of a template's fixed text in bytes, and how often it has each name."""
    return len(_PLACE.sub("", template).encode(errors="replace")), Counter(_PLACE.findall(template))


def key_of(template: str, reading: Publication, option: str = "--key") -> str:
    """Fill in a template from a reading. Raises RejectedError, naming `option`, if it gives no valid key."""

    def value(name: str) -> str:
        found = reading.get(name)
        if found is None:
            raise RejectedError(f"{option} needs the attribute {name!r}, which the reading does not have")
        return str(found).lower() if isinstance(found, bool) else str(found)

    # Measure before joining, because a template can repeat a long value thousands of times.
    size, counts = _parts(template)
    values = {name: value(name) for name in counts}
    size += sum(counts[name] * len(text.encode(errors="replace")) for name, text in values.items())
    if not 0 < size <= KEY_BYTES:
        raise RejectedError(f"{option} gives a key of {size:,} bytes; allowed are 1 to {KEY_BYTES:,}")
    key = _PLACE.sub(lambda place: values[place[1]], template)
    if not key.isprintable():
        raise RejectedError(f"{option} gives {key!r}, which is not printable")
    return key
