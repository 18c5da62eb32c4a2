"""Sample publications, and the times at which their readings were taken."""

import math
import struct

from cluster.messages import Publications, Run


def publications(*runs: tuple[str, int, int]) -> Publications:
    """Build a Publications message from (publisher, first sequence, count) runs, one byte per publication."""
    made = [Run(name, 1, 7 << 32, first, count, 99) for name, first, count in runs]
    count = sum(run.count for run in made)
    return Publications(made, struct.pack(f"<{count}I", *[1] * count), b"p" * count)


NOW = 1_700_000_000
LINKED = {"origin.cluster": "c", "origin.time": NOW - 20.0, "origin.sequence": 5}
CASES = [
    ({}, 0),
    ({"time": NOW - 90, "edge.time": NOW - 30.5}, 90),
    ({"time": "noon", "edge.time": NOW - 30.5, "edge.time_error": 2.0}, 30.5),
    ({"time": NOW + 86_400, "edge.time": NOW - 30}, 30),
    ({"time": 86_400_000, "edge.time": NOW - 30}, 30),
    ({"time": -1.0}, 0),
    ({"time_offset": -5, "edge.time": NOW - 30.5}, 35.5),
    ({"time_offset": -1e300}, 0),
    (LINKED, 20),
    (LINKED | {"edge.time": NOW - 30.5}, 30.5),
    ({"origin.time": NOW - 20.0}, 0),
    *(({"edge.time": wrong}, 0) for wrong in (NOW + 5, 12.0, "1699999000", True, math.nan, math.inf)),
]
"""Attributes, and how many seconds before its arrival the reading was taken."""

GPS_START = 315_964_800
UNSET_GPS_TIMES = [
    *("1980-01-06T00:00:00Z", "1980-01-06 00:03:17", "1980-01-05T23:59:42Z", "1980-01-06T08:00:05+08:00"),
    *(GPS_START, GPS_START + 12, (GPS_START + 12) * 1000),
]
ARCHIVED_1980_TIMES = {
    "1980-01-06": GPS_START,
    "1980-01-06T01:00Z": GPS_START + 3600,
    "1980-01-06T00:10:00Z": GPS_START + 600,
    "1980-01-01T00:00:07Z": GPS_START - 5 * 86_400 + 7,
    "1980-01-09T00:00:07Z": GPS_START + 3 * 86_400 + 7,
    GPS_START - 3600: GPS_START - 3600,
}
"""Times near the start of GPS time that archives have, with their Unix time."""
