"""Zones for tests of `in_zone`."""

from cluster.language.zones import Zone, zones_literal


def square(name, south, west, size=1, **properties):
    north, east = south + size, west + size
    return Zone(name, properties, [[[(west, south), (east, south), (east, north), (west, north), (west, south)]]])


YARD, TOWN, PORT = square("yard", 10, 10, limit=30), square("town", 9, 9, 3), square("port", 20, 20)
IN_YARD, IN_TOWN, IN_PORT = {"lat": 10.5, "lon": 10.5}, {"lat": 9.5, "lon": 9.5}, {"lat": 20.5, "lon": 20.5}
OUTSIDE = {"lat": 50, "lon": 50}
NO_FIXES = [{"lat": 0, "lon": 0.0}, {"lat": 91, "lon": 181}, {"lat": None, "lon": None}, {"lat": 10.5}]
NO_FIXES += [{"lat": 5.3e-6, "lon": 1.07e-5}, {"lat": -90, "lon": -180}]


def watching(*zones, rest="per van"):
    """Return the text of a condition for these zones."""
    return f"exists van then when in_zone(lat, lon, {zones_literal(zones)}) {rest}"
