"""Where a device is: the position in a reading, and which positions a visitor sees.

The map, its history and the console all use this module, so that they agree.
"""

from collections.abc import Mapping
from typing import Final, Literal

from cluster.language.geo import is_position
from cluster.language.normal import Value
from cluster.payloads.text import number_if_obvious
from cluster.readings.reading import ReadingColumns

POSITION: Final = "position()"
"""The name under which the map offers all devices with a position, as if it were a quantity."""

Scope = Literal["with_quantity", "known_devices", "all"]
"""Which positions a visitor sees; see the setting `web.positions`."""
Source = Literal["with_quantity", "other", "alone"]
"""The kind of reading that had a position.

`with_quantity` is for numbers beside an offered quantity, `alone` is a reading with nothing else to show, and `other`
is the rest.
"""


def shows_position(scope: Scope, *, with_quantity: bool, is_known: bool) -> bool:
    """Return whether a visitor sees the position in a reading that it may receive.

    Markers, tracks, sources, the places of alarms and the circles of phones all follow this rule.

    Args:
        with_quantity: Whether the coordinates are numbers in a reading of a quantity that the map offers today.
        is_known: Whether the device has sent such a quantity in any reading.
    """
    return with_quantity or scope == "all" or (scope == "known_devices" and is_known)


def position_in(attributes: Mapping[str, Value], columns: ReadingColumns) -> tuple[float, float] | None:
    """Return a reading's latitude and longitude, which may be numbers as text, or None if it has no fix."""
    latitude = number_if_obvious(attributes.get(columns.latitude))
    longitude = number_if_obvious(attributes.get(columns.longitude))
    return (float(latitude), float(longitude)) if is_position(latitude, longitude) else None
