"""Keeps the names of a stored condition's zones if its configuration chooses no property for them.

Each start and reload reads a configured condition's file again. The stored zones may be named by another property than
the usual one: a former `#PROPERTY` has chosen it, or a release up to 0.26, which preferred one without repeated values.
To rename them would end and raise an alarm for every device in a zone.

The loader of a configuration does not know the stored zones. It therefore appends the file's *parts* to the zones'
literal, from which the coordinator can make the zones again under other names.
"""

from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple

import msgspec

from cluster.areas.features import Feature
from cluster.areas.names import OWN_ID, UNNAMED, name_properties, names_of, text_of, usual_name
from cluster.areas.shapes import joined_zones, scalars_of
from cluster.errors import FilterError
from cluster.language.tree import Scalar
from cluster.language.zones import Zone, Zones, join_zones, packed_zones, parts_in, split_zones, zones_of


class _Part(NamedTuple):
    """What the zone of a feature does not show of it."""

    zone: str
    number: int
    id: str
    properties: dict[str, Scalar]  # those that the zone's other features do not share
    polygons: int  # how many of the zone's polygons it has


def packed_parts(features: list[Feature], zones: list[Zone]) -> bytes:
    """Return the parts of a file whose zones have their usual names."""
    shared = {zone.name: zone.properties for zone in zones}
    parts = []
    for name, one in zip(names_of(features), features, strict=True):
        own = {key: value for key, value in scalars_of(one.properties).items() if key not in shared[name]}
        parts.append(_Part(name, one.number, text_of(one.id), own, len(one.polygons)))
    return msgspec.msgpack.encode(parts)


def with_stored_names(text: str, stored: bytes) -> str:
    """Return a configured condition's text, with its zones named like the `stored` ones if it chooses no property."""
    if not stored or not (parts := parts_in(text)):
        return text
    short, packed = split_zones(text)
    if packed == stored:
        return text
    usual = zones_of(packed)
    try:
        kept = zones_of(_named_like(zones_of(stored), list(_features(usual, parts))) or packed)
    except FilterError:  # under the stored names, the changed file exceeds a limit
        return text
    return join_zones(short.replace(usual.digest, kept.digest), kept.packed)


def _named_like(stored: Zones, features: list[Feature]) -> bytes | None:
    """Return the packed zones of the features, named in the way of the stored ones. None stands for the usual way."""
    namings = list(_namings(stored, features))
    for names in namings:
        if set(names) == set(stored.names) and packed_zones(joined_zones(names, features)) == stored.packed:
            return stored.packed  # the file has not changed
    if _has_usual_names(stored):  # if the names differ, the user has edited or added them
        return None
    # The first naming that keeps the most names wins, so the usual one wins a tie.
    best = max(names_of(features), *namings, key=lambda names: sum(name in stored for name in set(names)))
    return packed_zones(joined_zones(best, features))


def _features(zones: Zones, parts: bytes) -> Iterator[Feature]:
    polygons = {zone.name: iter(zone.polygons) for zone in zones}
    for part in msgspec.msgpack.decode(parts, type=list[_Part]):
        properties: dict[str, object] = {**zones.properties(part.zone), **part.properties}
        yield Feature(part.number, part.id, properties, list(islice(polygons[part.zone], part.polygons)))


def _namings(stored: Zones, features: list[Feature]) -> Iterator[list[str]]:
    """Yield the features' names in each way that may have named the stored zones."""
    named = {name: stored.properties(name) for name in stored.names if not name.startswith(UNNAMED)}
    first = next(iter(named.values()), {})
    for key in dict.fromkeys([*name_properties(first), *first]):
        if all(text_of(properties.get(key)) == name for name, properties in named.items()):
            yield names_of(features, key)
    yield names_of(features, OWN_ID)
    yield [str(one.number) for one in features]


def _has_usual_names(stored: Zones) -> bool:
    for name in stored.names:
        usual = usual_name(stored.properties(name))
        if usual != name and (usual or name.startswith(UNNAMED)):
            return False
    return True
