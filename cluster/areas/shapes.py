"""Makes the area of `within` or the zones of `in_zone` of the features of a file."""

import math
from collections import Counter
from collections.abc import Iterable
from itertools import islice

import msgspec

from cluster.areas.features import Feature, FeatureFile, Remark
from cluster.areas.names import OWN_ID, name_properties, names_of, text_of
from cluster.errors import FilterError
from cluster.helpers.quantities import plural
from cluster.language.polygon import Polygon
from cluster.language.polygon_input import checked_wkt, shape_problem
from cluster.language.tree import INTEGER_HIGHEST, INTEGER_LOWEST, Scalar
from cluster.language.zones import PROPERTIES_BYTES, PROPERTIES_MAX, ZONE_NAME_BYTES, Zone


def area_in(file: FeatureFile, choice: str, remark: Remark) -> str:
    """Return the canonical WKT of the features that `choice` selects: a name, PROPERTY=VALUE or "" for all."""
    chosen = features = list(zip(names_of(file.features), file.features, strict=True))
    if choice:
        key, _, value = choice.partition("=")
        chosen = [one for one in features if one[0] == choice]
        chosen = chosen or [one for one in features if value and text_of(one[1].properties.get(key)) == value]
        chosen = chosen or [one for one in features if choice in _all_names(one[1])]
    if not chosen:
        names = _listed(name for name, _ in features)
        raise FilterError(f"no polygon is called {choice!r}; write #PROPERTY=VALUE, or one of the names {names}")
    _check_degrees(file, chosen, remark)
    try:
        return checked_wkt([polygon for _, feature in chosen for polygon in feature.polygons])
    except FilterError as error:
        if error.limit is None or len(chosen) == 1:
            name, feature = next((one for one in chosen if shape_problem(one[1].polygons)), chosen[0])
            reason = shape_problem(feature.polygons) or error.reason
            raise FilterError(_title(file, name, feature) + reason) from error
        choose = "" if choice else f", choose one of its {len(chosen):,} features by adding #{chosen[0][0]} to the file"
        raise FilterError(f"{error.reason}{choose}, or use in_zone in a condition") from error


def zones_in(file: FeatureFile, choice: str, remark: Remark, *, checks_shapes: bool = True) -> list[Zone]:
    """Return a zone for each name. `choice` is the property with the names, or "" to find one. Raises FilterError.

    An invalid shape gets only a remark, because most large files have one, and it still has an inside.
    """
    key = _chosen_property(file.features, choice) if choice else ""
    names = names_of(file.features, key)
    features = list(zip(names, file.features, strict=True))
    _check_degrees(file, features, remark)
    zones = joined_zones(names, file.features)
    if joined := [name for name, count in Counter(names).items() if count > 1]:
        remark(f"joined the features of the same name, with the properties that they share: {_listed(joined)}")
    if dropped := [name for one in file.features for name in _dropped(one.properties)]:
        remark(f"left out properties that are lists, or exceed the limits of a zone: {_listed(dropped)}")
    if checks_shapes and (odd := [(*one, problem) for one in features if (problem := shape_problem(one[1].polygons))]):
        name, feature, problem = odd[0]
        others = f" (likewise {_listed(one[0] for one in odd[1:])})" if odd[1:] else ""
        remark(f"used as it is, though invalid: {_title(file, name, feature)}{problem}{others}")
    sources = [_name_source(one, key) for one in file.features]
    if any(sources) and (unnamed := [name for name, source in zip(names, sources, strict=True) if not source]):
        remark(f"features without {_listed(filter(None, sources))} are called {_listed(unnamed)}")
    if not key and (joined or not any(sources)) and (usable := _unique_properties(file.features)):
        remark(f"for a zone per feature with other names, choose one of {_listed(usable)} by adding #PROPERTY")
    named = f"the property {_listed(filter(None, sources))}" if any(sources) else "their ids or numbers"
    box = box_text(polygon for _, feature in features for polygon in feature.polygons)
    remark(f"{plural(len(zones), 'zone')}, named by {named}: {_listed(names, 3)}; {box}")
    return zones


def joined_zones(names: list[str], features: list[Feature]) -> list[Zone]:
    """Return a zone for each name, with the polygons of its features and the properties that they share."""
    zones: dict[str, Zone] = {}
    for name, feature in zip(names, features, strict=True):
        properties = scalars_of(feature.properties)
        zone = zones.setdefault(name, Zone(name, properties, []))
        zone.polygons.extend(feature.polygons)
        for key in [key for key, value in zone.properties.items() if properties.get(key) != value]:
            del zone.properties[key]
    return list(zones.values())


def box_text(polygons: Iterable[Polygon]) -> str:
    """Describe the bounding box, in which a user can see swapped coordinates."""
    xs, ys = zip(*(point for outer, *_ in polygons for point in outer), strict=True)
    return f"latitude {min(ys):.6g} to {max(ys):.6g}, longitude {min(xs):.6g} to {max(xs):.6g}"


def _check_degrees(file: FeatureFile, features: list[tuple[str, Feature]], remark: Remark) -> None:
    for name, feature in features:
        file.check_degrees(feature, _title(file, name, feature))
    if file.crs:
        remark(f"its coordinates are read as WGS 84, although it names {file.crs}; convert it if that differs")


def _title(file: FeatureFile, name: str, feature: Feature) -> str:
    if name != str(feature.number):
        return f"feature {feature.number} ({name[:60]!r}): "
    return f"feature {name}: " if feature.number > 1 or len(file.features) > 1 else ""


def _all_names(feature: Feature) -> list[str]:
    return [text_of(feature.properties[key]) for key in name_properties(feature.properties)]


def _name_source(feature: Feature, key: str) -> str:
    """Return the property that names a feature, or "" if its id or number does."""
    if key:
        return key if key != OWN_ID and text_of(feature.properties.get(key)) else ""
    return next(iter(name_properties(feature.properties)), "")


def _unique_properties(features: list[Feature]) -> list[str]:
    """Return the properties that most features have, and whose values do not repeat."""
    values = {key: [text for one in features if (text := text_of(one.properties.get(key)))] for key in _keys(features)}
    return [key for key, texts in values.items() if len(features) / 2 < len(texts) == len(set(texts))]


def _chosen_property(features: list[Feature], choice: str) -> str:
    if choice == OWN_ID:
        return OWN_ID
    keys = _keys(features)
    if found := [choice] if choice in keys else [key for key in keys if key.casefold() == choice.casefold()]:
        return found[0]
    raise FilterError(f"no polygon has the property {choice!r} for a name; they have {_listed(keys, 30) or 'none'}")


def _keys(features: list[Feature]) -> list[str]:
    return list({key: None for one in features for key in one.properties})


def _dropped(properties: dict[str, object]) -> list[str]:
    kept = scalars_of(properties)
    return [key for key in properties if key not in kept]


def scalars_of(properties: dict[str, object]) -> dict[str, Scalar]:
    """Return the properties that fit a zone."""
    kept: dict[str, Scalar] = {}
    for key, value in properties.items():
        if isinstance(value, int) and not INTEGER_LOWEST <= value <= INTEGER_HIGHEST:
            value = str(value)
        is_scalar = isinstance(value, str | int) or (isinstance(value, float) and math.isfinite(value))
        if is_scalar and 0 < len(key.encode()) <= ZONE_NAME_BYTES:
            kept[key] = value  # type: ignore[assignment]
    while len(kept) > PROPERTIES_MAX or len(msgspec.msgpack.encode(kept)) > PROPERTIES_BYTES:
        del kept[[*kept][-1] if len(kept) > PROPERTIES_MAX else max(kept, key=lambda key: len(str(kept[key])))]
    return dict(sorted(kept.items()))  # so that their order in the file does not change the digest


def _listed(names: Iterable[str], most: int = 8) -> str:
    distinct = dict.fromkeys(names)
    more = f" and {len(distinct) - most:,} more" if len(distinct) > most else ""
    return ", ".join(repr(name[:60]) for name in islice(distinct, most)) + more
