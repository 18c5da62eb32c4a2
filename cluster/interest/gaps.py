"""Finds the parts of an area that no source covers, by splitting the area into quadrants.

A quadrant without a source is a gap, a quadrant inside a source's region is covered, and any other is split again. The
gaps are therefore disjoint, and as large as the tree allows. In a quadrant of the last level, a source that is smaller
than the quadrant, such as a fixed sensor, covers the whole quadrant. A larger source covers exactly its own region.

Source: Taherian, State-based Publish/Subscribe for sensor systems, sections 4.3.4.1 and 4.3.5.5.
"""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from cluster.interest.cards import SourceCard
from cluster.language.geo import is_position

LEVELS_MAX: Final = 9
"""The last level then has 256 by 256 quadrants."""
_SLIVER: Final = 1e-6
"""Remainders narrower than this share of a quadrant come from rounded borders, and are not gaps."""


class Box(NamedTuple):
    """A bounding box in degrees."""

    south: float
    west: float
    north: float
    east: float

    @property
    def size(self) -> float:
        """The box's area in square degrees."""
        return (self.north - self.south) * (self.east - self.west)

    def quadrants(self) -> tuple[Box, Box, Box, Box]:
        """Return the four quadrants, clockwise from the south-west."""
        south, west, north, east = self
        lat, lon = (south + north) / 2, (west + east) / 2
        return (
            Box(south, west, lat, lon),
            Box(lat, west, north, lon),
            Box(lat, lon, north, east),
            Box(south, lon, lat, east),
        )

    def without(self, other: Box) -> list[Box]:
        """Return disjoint boxes that make up the part of this box outside the other."""
        south, north = max(self.south, other.south), min(self.north, other.north)
        if south >= north or other.west >= self.east or other.east <= self.west:
            return [self]
        rest = (
            self._replace(north=south),
            self._replace(south=north),
            Box(south, self.west, north, other.west),
            Box(south, other.east, north, self.east),
        )
        return [one for one in rest if one.south < one.north and one.west < one.east]


def region_of(card: SourceCard, latitude: str = "lat", longitude: str = "lon") -> Box | None:
    """Return the point or region that a source announces, or None if it announces no position."""
    latitudes, longitudes = card.range(latitude), card.range(longitude)
    if latitudes is None or longitudes is None:
        return None
    region = Box(latitudes[0], longitudes[0], latitudes[1], longitudes[1])
    is_point = (region.south, region.west) == (region.north, region.east)
    return None if is_point and not is_position(region.south, region.west) else region


def find_gaps(area: Box, regions: Iterable[Box], levels: int = 4) -> list[Box]:
    """Return the parts of the area that no region covers. The tree has `levels` levels, counting the area itself."""
    assert 1 <= levels <= LEVELS_MAX, levels
    return list(_gaps(area, area, list(set(regions)), levels))


def _gaps(area: Box, quadrant: Box, regions: list[Box], levels: int) -> Iterator[Box]:
    inside = [
        one
        for one in regions
        if _meets(one.south, one.north, quadrant.south, quadrant.north, area.north)
        and _meets(one.west, one.east, quadrant.west, quadrant.east, area.east)
    ]
    height, width = quadrant.north - quadrant.south, quadrant.east - quadrant.west
    large = [one for one in inside if one.north - one.south >= height and one.east - one.west >= width]
    if not inside:
        yield quadrant
    elif levels > 1 and all(quadrant.without(one) for one in large):  # no region covers it entirely
        for child in quadrant.quadrants():
            yield from _gaps(area, child, inside, levels - 1)
    elif len(large) == len(inside):  # otherwise a small source covers the whole quadrant
        rest = [quadrant]
        for region in sorted(large):
            rest = [piece for one in rest for piece in one.without(region)]
        yield from (one for one in rest if one.size > _SLIVER * quadrant.size)


def _meets(low: float, high: float, start: float, end: float, area_end: float) -> bool:
    """Return whether a range reaches into start..end. A point on a border belongs to one side only."""
    if low == high:
        return start <= low < end or low == end == area_end
    return low < end and start < high
