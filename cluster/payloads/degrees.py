"""Parses latitudes and longitudes that are written as text, or as a pair in one field."""

import re
from typing import Any, Final

from cluster.payloads.text import number_of

_DEGREES = re.compile(r"([\d.]+) *°?(?: *([\d.]+) *['′’])?(?: *([\d.]+) *(?:\"|″|”|''))? *([NSEW]?)")
_CHARACTERS_MAX: Final = 40
"""Longer text is not matched against _DEGREES, which takes superlinear time."""
_HEMISPHERES: Final = {"lat": ("N", "S"), "lon": ("E", "W")}  # (positive, negative)


def degrees_of(name: str, text: str) -> float | None:
    """Parse a latitude or longitude such as `-3.7`, `3,7 W` or `3°42'0"W`. A comma is always a decimal mark.

    Args:
        name: "lat" or "lon".
    """
    text = text.replace(",", ".").replace("\u2212", "-").replace("º", "°").upper()
    if (number := number_of(text)) is not None:
        return float(number)
    found = _DEGREES.fullmatch(text.removeprefix("-")) if len(text) <= _CHARACTERS_MAX else None
    hemisphere = found[4] if found else ""
    if found is None or (hemisphere and (text[0] == "-" or hemisphere not in _HEMISPHERES[name])):
        return None
    whole, minutes, seconds = (number_of(part or "0") for part in found.group(1, 2, 3))
    if whole is None or minutes is None or seconds is None or max(minutes, seconds) >= 60:
        return None
    degrees = round(whole + minutes / 60 + seconds / 3600, 7)
    return -degrees if text[0] == "-" or hemisphere == _HEMISPHERES[name][1] else degrees


def pair_in(value: Any) -> tuple[Any, Any] | None:
    """Return the latitude and longitude, unparsed, of a text such as `60.17,24.94` or of a GeoJSON point.

    An altitude may follow. A bare list is refused, because nothing shows the order of its coordinates.
    """
    if type(value) is str:
        parts = value.split(";" if ";" in value else "," if "," in value else None, 3)
        return (parts[0], parts[1]) if 2 <= len(parts) <= 3 else None
    if type(value) is tuple and len(dict(value)) == len(value):  # an object, as `payload_binding` parses it
        value = dict(value)
    is_point = type(value) is dict and value.get("type") == "Point" and type(value.get("coordinates")) is list
    return tuple(value["coordinates"][1::-1]) if is_point and len(value["coordinates"]) >= 2 else None
