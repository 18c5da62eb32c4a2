"""Prints an alarm's key for the map and for phones, without the parts that would locate a hidden device.

The parts are recognised from the result, because the server may not know the rule, or the rule may have been replaced.
A result repeats the attributes of its `per`, so a number in the key that is no such attribute is the row or the column
of a cell.
"""

from collections.abc import Collection, Mapping
from typing import Any

from actors.services.web.portal.coordinates import CoordinateNames
from actors.services.web.zones import zone_of
from cluster.wire.results import key_in, key_of, key_text, reserved_names


def printed_key(result: Mapping[str, Any], coordinates: CoordinateNames, visible: Collection[str] = ()) -> str:
    """Return a result's key without its zone, and without the cell and the coordinates that the visitor does not see.

    Args:
        visible: The names of the latitude and the longitude, if the visitor sees the result's place.
    """
    parts = key_in(result)[:-1] if zone_of(result) is not None else key_in(result)
    # The result of a chained condition does not list the attributes of its `per`.
    named = key_of(result) or {name: value for name, value in result.items() if name not in reserved_names("")}
    hidden = [value for name, value in named.items() if name in coordinates and name not in visible]

    def is_cell(part: object) -> bool:
        return type(part) is int and part not in named.values()

    def is_shown(part: object) -> bool:
        return bool(visible) if is_cell(part) else part not in hidden

    if all(map(is_cell, parts)):
        return key_text(parts)  # the alarm is about an area, and names no device
    return key_text(filter(is_shown, parts))
