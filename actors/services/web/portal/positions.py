"""Where a device is: the position in a reading, its time, and which positions a visitor sees.

The map, its history and the console all use this module, so that they agree.
"""

from collections.abc import Mapping
from typing import Final, Literal

from cluster.language.geo import is_position
from cluster.language.normal import Value
from cluster.payloads.reading_time import AHEAD_S, reading_time_s
from cluster.payloads.text import number_if_obvious
from cluster.readings.reading import ReadingColumns

POSITION: Final = "position()"
"""The name under which the map offers all devices with a position, as if it were a quantity."""
SKEW_S: Final = 60
"""A timestamp that is further ahead of its arrival is wrong, and must not hold back later readings."""
ROLLOVER_S: Final = 1024 * 7 * 86_400
"""GPS counts weeks in ten bits, so an old receiver's date is behind by this period."""
ROLLOVER_BACKLOG_S: Final = 86_400
ARCHIVE_S: Final = 31 * 86_400
ARCHIVES_MAX: Final = 100_000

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


def fix_time_s(time_s: float, accepted_s: float) -> float:
    """Return the time of a position, given that of its reading. One from the future is dated by its arrival."""
    if time_s <= accepted_s:
        return time_s
    # The fraction keeps a batch in order. A wrong date yields to the next reading, even if that has whole seconds.
    return accepted_s + (time_s - accepted_s) / AHEAD_S - (2 if time_s > accepted_s + SKEW_S else 0)


class TrackerClocks:
    """Dates readings like `reading_time_s`, but corrects the GPS week rollover."""

    def __init__(self, columns: ReadingColumns) -> None:
        self._columns = columns
        self._archives: dict[str, float] = {}
        """When each device last sent a time shortly before the rolled-over present, as a replay of that year does."""

    def time_s(self, device: str, attributes: Mapping[str, Value], accepted_s: float) -> float:
        columns = self._columns
        time_s = reading_time_s(attributes, accepted_s, name=columns.time, ahead_s=columns.ahead_s)
        age_s = accepted_s - time_s - ROLLOVER_S
        if not -SKEW_S <= age_s <= ARCHIVE_S or columns.latitude not in attributes:
            return time_s
        if age_s > ROLLOVER_BACKLOG_S:
            if len(self._archives) >= ARCHIVES_MAX:
                self._archives.clear()
            self._archives[device] = accepted_s
        is_replay = accepted_s - self._archives.get(device, 0) < ROLLOVER_BACKLOG_S
        return time_s if is_replay else time_s + ROLLOVER_S
