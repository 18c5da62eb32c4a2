"""Decides what a feature is called. A name depends only on its own feature, so it stays when others change."""

import re
from collections.abc import Mapping
from functools import lru_cache

from cluster.areas.features import Feature

OWN_ID = "."
"""In place of a property, it makes the features' own ids the names."""
UNNAMED = "feature "
"""Precedes the id or number of a feature that lacks the chosen property."""

_NAMES = (
    *("name", "nombre", "nom", "nome", "naam", "namn", "navn", "nimi", "nazwa", "nazev", "název", "naziv", "nev"),
    *("nume", "nama", "bezeichnung", "название", "名称", "名前", "title", "label"),
)
"""The usual properties for a name, best first."""
_IDS = ("id", "fid", "objectid")
_UNSET_ID = ("Id", "0")  # ArcGIS gives this to every feature of a new Shapefile
_WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")


def names_of(features: list[Feature], key: str = "") -> list[str]:
    """Return each feature's name: the value of the property `key`, or by default of its own best property."""
    numbers = [text_of(one.id) or str(one.number) for one in features]
    if key == OWN_ID:
        return numbers
    names = [text_of(one.properties.get(key)) if key else usual_name(one.properties) for one in features]
    taken = set(names)  # a bare number must not join its feature to another with that name
    return [
        name or (UNNAMED + number if key or number in taken else number)
        for name, number in zip(names, numbers, strict=True)
    ]


def usual_name(properties: Mapping[str, object]) -> str:
    """Return the value of the best property that can name a feature, or ""."""
    keys = name_properties(properties)
    return text_of(properties[keys[0]]) if keys else ""


def name_properties(properties: Mapping[str, object]) -> list[str]:
    """Return the properties that can name a feature, best first."""
    texts = ((key, text_of(properties[key])) for key in _ranked(tuple(properties)))
    return [key for key, text in texts if text and (key, text) != _UNSET_ID]


@lru_cache(maxsize=64)  # the features of a file mostly have the same properties
def _ranked(keys: tuple[str, ...]) -> list[str]:
    """Return the usual names, then the properties that contain one, and then the ids.

    Among the second kind, the shortest is the most likely to be about the feature itself, like `site_name` beside
    `contact_name`.
    """
    names, ids = ([key for word in words for key in keys if key.casefold() == word] for words in (_NAMES, _IDS))
    similar = [key for key in keys if key.lower().endswith("name") or {*map(str.lower, _WORD.findall(key))} & {*_NAMES}]
    return list(dict.fromkeys(names + sorted(similar, key=len) + ids))


def text_of(value: object) -> str:
    """Return a property or id as a name, or "" if it cannot be one."""
    if isinstance(value, float) and value.is_integer():  # a Shapefile's numbers come out as 7.0
        value = int(value)
    return str(value).rstrip("\0").strip() if isinstance(value, str | int | float) else ""
