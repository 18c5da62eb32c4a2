"""A visitor's map query: a measured quantity in an area. Visitors with equal queries share one subscription.

The browser applies the visitor's limit. A filter such as `no2 > 40` would report a station that rises above 40 but not
one that falls below it, which would leave a stale marker on the map.
"""

import math
from typing import NamedTuple

from actors.services.web.portal.positions import POSITION
from cluster.language import F

SMALLEST_SPAN = 2.0**-7
"""Minimum area size for `Area.widened`, in degrees (about 900 m)."""


class Area(NamedTuple):
    """A bounding box in degrees, including its edges. It crosses the date line if `west` is greater than `east`."""

    south: float
    west: float
    north: float
    east: float

    def check(self) -> None:
        if not (-90 <= self.south <= self.north <= 90 and abs(self.west) <= 180 and abs(self.east) <= 180):
            raise ValueError("an area is south, west, north, east in degrees, with south <= north")

    @property
    def crosses_date_line(self) -> bool:
        return self.west > self.east

    @property
    def continued_east(self) -> float:
        """The eastern edge, counted on beyond 180 degrees if the box crosses the date line."""
        return self.east + 360 if self.crosses_date_line else self.east

    def contains(self, latitude: float | None, longitude: float | None) -> bool:
        """Return whether a position is inside the box. An unknown position is not."""
        if latitude is None or longitude is None:
            return False
        is_between = any(self.west <= one <= self.continued_east for one in (longitude, longitude + 360))
        return self.south <= latitude <= self.north and is_between

    def widened(self) -> Area:
        """Enlarge the box to a grid whose cells are about half its size, so that similar boxes become equal."""
        span = max(self.north - self.south, self.continued_east - self.west, SMALLEST_SPAN)
        cell = 2.0 ** (math.floor(math.log2(span)) - 1)
        wide = Area(
            max(-90.0, math.floor(self.south / cell) * cell),
            max(-180.0, math.floor(self.west / cell) * cell),
            min(90.0, math.ceil(self.north / cell) * cell),
            min(180.0, math.ceil(self.east / cell) * cell),
        )
        have_edges_met = self.crosses_date_line and not wide.crosses_date_line
        return wide._replace(west=-180.0, east=180.0) if have_edges_met else wide


class MapQuery(NamedTuple):
    """A quantity and an area to show on the map. An area of None means everywhere."""

    quantity: str
    area: Area | None = None

    def covers(self, latitude: float | None, longitude: float | None) -> bool:
        return self.area is None or self.area.contains(latitude, longitude)

    def filter(self, latitude: str, longitude: str, *, states: bool = False) -> str:
        """Return the subscription filter, given the names of the latitude and longitude attributes.

        With `states`, the quantity may also be a boolean or text.
        """
        if self.quantity == POSITION:  # an area would miss coordinates as text, and a device that leaves it
            return str(F[latitude].exists() & F[longitude].exists())
        measured = F[self.quantity].exists() if states else F[self.quantity].is_number()
        if self.area is None:
            return str(measured)
        # A reading without a position may be from a station in the area.
        return str(measured & (F.within(latitude, longitude, *self.area) | ~F.has_position(latitude, longitude)))
