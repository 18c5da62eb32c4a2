"""Names the features of a file, and makes the area of `within` or the zones of `in_zone` of them."""

import math
import re
from collections.abc import Iterable
from itertools import islice

import msgspec

from cluster.areas.features import Feature, FeatureFile, Remark
from cluster.errors import FilterError
from cluster.helpers.quantities import plural
from cluster.language.polygon import Polygon
from cluster.language.polygon_input import checked_wkt, shape_problem
from cluster.language.tree import INTEGER_HIGHEST, INTEGER_LOWEST, Scalar
from cluster.language.zones import PROPERTIES_BYTES, PROPERTIES_MAX, ZONE_NAME_BYTES, Zone

_NAMES = (
    *("name", "nombre", "nom", "nome", "naam", "namn", "navn", "nimi", "nazwa", "nazev", "název", "naziv", "nev"),
    *("nume", "nama", "bezeichnung", "название", "名称", "名前", "title", "label"),
)
"""The usual properties for a name, best first."""
OWN_ID = "."
"""In place of a property, it makes the features' own ids the names."""
_IDS = ("id", "fid", "objectid")
_WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")


def area_in(file: FeatureFile, choice: str, remark: Remark) -> str:
    """Return the canonical WKT of the features that `choice` selects: a name, PROPERTY=VALUE or "" for all."""
    chosen = features = list(zip(_names(file.features, _name_property(file.features)), file.features, strict=True))
    if choice:
        key, _, value = choice.partition("=")
        chosen = [one for one in features if one[0] == choice]
        chosen = chosen or [one for one in features if value and _text(one[1].properties.get(key)) == value]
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
    key = _chosen_property(file.features, choice) if choice else _name_property(file.features)
    features = list(zip(_names(file.features, key), file.features, strict=True))
    _check_degrees(file, features, remark)
    zones: dict[str, Zone] = {}
    dropped: dict[str, None] = {}
    joined = []
    for name, feature in features:
        zone = Zone(name, _scalars(feature.properties, dropped), feature.polygons)
        if (former := zones.get(name)) is not None:
            common = {key: value for key, value in former.properties.items() if zone.properties.get(key) == value}
            zone = Zone(name, common, former.polygons + zone.polygons)
            joined.append(name)
        zones[name] = zone
    if joined:
        remark(f"joined the features of the same name, with the properties that they share: {_listed(joined)}")
    if dropped:
        remark(f"left out properties that are lists, or exceed the limits of a zone: {_listed(dropped)}")
    if key and (unnamed := [name for name, one in features if not _text(one.properties.get(key))]):
        remark(f"features without {key!r} are called {_listed(unnamed)}")
    if checks_shapes and (odd := [(*one, problem) for one in features if (problem := shape_problem(one[1].polygons))]):
        name, feature, problem = odd[0]
        others = f" (likewise {_listed(one[0] for one in odd[1:])})" if odd[1:] else ""
        remark(f"used as it is, though invalid: {_title(file, name, feature)}{problem}{others}")
    if not key and not choice and (usable := _unique(file.features, _keys(file.features))):
        remark(f"no property is a usual name; choose one of {_listed(usable)} by adding #PROPERTY to the file")
    named = f"the property {key!r}" if key else "their ids or numbers"
    box = box_text(polygon for _, feature in features for polygon in feature.polygons)
    remark(f"{plural(len(zones), 'zone')}, named by {named}: {_listed(zones, 3)}; {box}")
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


def _name_property(features: list[Feature]) -> str:
    """Return the property that best names the features, or "".

    A name that repeats, as on the parts of one zone, is better than an id. A property such as `BoroName` may name
    something larger than the feature, so it counts only if it is unique.
    """
    keys = _keys(features)
    names, ids = ([key for word in words for key in keys if key.casefold() == word] for words in (_NAMES, _IDS))
    similar = [key for key in keys if key.lower().endswith("name") or {*map(str.lower, _WORD.findall(key))} & {*_NAMES}]
    used = [key for key in names if any(_text(one.properties.get(key)) for one in features)]
    return next(iter(_unique(features, names + similar) or used or _unique(features, ids)), "")


def _unique(features: list[Feature], keys: list[str]) -> list[str]:
    """Return the properties that most features have, and whose values do not repeat."""
    values = {key: [text for one in features if (text := _text(one.properties.get(key)))] for key in keys}
    return [key for key, texts in values.items() if len(features) / 2 < len(texts) == len(set(texts))]


def _chosen_property(features: list[Feature], choice: str) -> str:
    if choice == OWN_ID:
        return ""
    keys = _keys(features)
    if found := [choice] if choice in keys else [key for key in keys if key.casefold() == choice.casefold()]:
        return found[0]
    raise FilterError(f"no polygon has the property {choice!r} for a name; they have {_listed(keys, 30) or 'none'}")


def _keys(features: list[Feature]) -> list[str]:
    return list({key: None for one in features for key in one.properties})


def _names(features: list[Feature], key: str) -> list[str]:
    if key:  # a bare number could be another feature's name
        return [_text(one.properties.get(key)) or f"feature {_text(one.id) or one.number}" for one in features]
    ids = [_text(one.id) for one in features]
    return ids if all(ids) else [str(one.number) for one in features]


def _text(value: object) -> str:
    if isinstance(value, float) and value.is_integer():  # a Shapefile's numbers come out as 7.0
        value = int(value)
    return str(value).rstrip("\0").strip() if isinstance(value, str | int | float) else ""


def _scalars(properties: dict[str, object], dropped: dict[str, None]) -> dict[str, Scalar]:
    """Return the properties that fit a zone, and add the others to `dropped`."""
    kept: dict[str, Scalar] = {}
    for key, value in properties.items():
        if isinstance(value, int) and not INTEGER_LOWEST <= value <= INTEGER_HIGHEST:
            value = str(value)
        is_scalar = isinstance(value, str | int) or (isinstance(value, float) and math.isfinite(value))
        if is_scalar and 0 < len(key.encode()) <= ZONE_NAME_BYTES:
            kept[key] = value  # type: ignore[assignment]
    while len(kept) > PROPERTIES_MAX or len(msgspec.msgpack.encode(kept)) > PROPERTIES_BYTES:
        del kept[[*kept][-1] if len(kept) > PROPERTIES_MAX else max(kept, key=lambda key: len(str(kept[key])))]
    dropped |= {key: None for key in properties if key not in kept}
    return dict(sorted(kept.items()))  # so that their order in the file does not change the digest


def _listed(names: Iterable[str], most: int = 8) -> str:
    distinct = dict.fromkeys(names)
    more = f" and {len(distinct) - most:,} more" if len(distinct) > most else ""
    return ", ".join(repr(name[:60]) for name in islice(distinct, most)) + more
