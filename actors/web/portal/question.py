"""What a visitor asks for: a quantity in an area. Visitors with equal questions share one subscription.

The visitor's limit is no part of the question. A filter such as `no2 > 40` would report a station that rises above 40
but never one that falls below it, so the old mark would stay on the map. The browser applies the limit.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from cluster.language import F

SMALLEST_SPAN = 2.0**-7
"""In degrees, about 900 m. Smaller areas are widened like one of this size."""


class Area(NamedTuple):
    """A box in degrees, edges included."""

    south: float
    west: float
    north: float
    east: float

    def check(self) -> None:
        """Raise ValueError unless this is a box on the earth."""
        if not (-90 <= self.south <= self.north <= 90 and -180 <= self.west <= self.east <= 180):
            raise ValueError("an area is south, west, north, east in degrees, with south <= north and west <= east")

    def contains(self, latitude: float | None, longitude: float | None) -> bool:
        """Tell whether a place lies in the box; an unknown place does not."""
        if latitude is None or longitude is None:
            return False
        return self.south <= latitude <= self.north and self.west <= longitude <= self.east

    def widened(self) -> Area:
        """Return the box with its edges moved out to a grid of about half its size, so that similar boxes are equal."""
        span = max(self.north - self.south, self.east - self.west, SMALLEST_SPAN)
        cell = 2.0 ** (math.floor(math.log2(span)) - 1)
        return Area(
            max(-90.0, math.floor(self.south / cell) * cell),
            max(-180.0, math.floor(self.west / cell) * cell),
            min(90.0, math.ceil(self.north / cell) * cell),
            min(180.0, math.ceil(self.east / cell) * cell),
        )


class MapQuestion(NamedTuple):
    """A quantity in an area; None is everywhere."""

    quantity: str
    area: Area | None = None

    def covers(self, latitude: float | None, longitude: float | None) -> bool:
        """Tell whether a station at this place belongs to the answer."""
        return self.area is None or self.area.contains(latitude, longitude)

    def filter(self, latitude: str, longitude: str) -> str:
        """Return the subscription's filter, given the names of the attributes that hold the place."""
        measured = F[self.quantity].is_number()
        return str(measured if self.area is None else measured & F.within(latitude, longitude, *self.area))
