"""The attribute that names a reading's empty lists and objects, which have no attributes of their own.

    {"faults": [], "options": {}}  ->  kittiwake.empty = "faults[],options{}"

An attribute below such a name takes precedence, so a stale or forged entry never hides a value.
"""

from collections.abc import Iterable, Mapping
from typing import Final

EMPTY: Final = "kittiwake.empty"
LIST, OBJECT = "[]", "{}"

Empty = tuple[str, str]
"""A name, and LIST or OBJECT."""


def empties_text(empties: Iterable[Empty]) -> str:
    """Return the value of EMPTY."""
    return ",".join(sorted({name.replace("%", "%25").replace(",", "%2C") + kind for name, kind in empties}))


def empties_in(attributes: Mapping[str, object]) -> list[Empty]:
    text = attributes.get(EMPTY)
    entries = (one for one in text.split(",") if one.endswith((LIST, OBJECT))) if type(text) is str else ()
    return [(one[:-2].replace("%2C", ",").replace("%25", "%"), one[-2:]) for one in entries]
