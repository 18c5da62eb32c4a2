"""Names and numbers the rows that hold one device's part of a shared station (`owners.py`).

A part's name is longer than any station's. Its series and timelines have negative ids, so they are easy to leave out of
a list, and do not count towards the limits for stations.
"""

import sqlite3
from typing import Final, Literal

import msgspec

STATION_CHARACTERS: Final = 256


def part_name(station: str, device: str) -> str:
    return msgspec.json.encode([station, device]).decode().ljust(STATION_CHARACTERS + 1)


def new_id(database: sqlite3.Connection, table: Literal["series", "timeline"], name: str, most: int) -> int | None:
    """Return the id for a new row of a station or a part, or None if the table has `most` rows of that kind."""
    is_part = len(name) > STATION_CHARACTERS
    last = f"select -min(id) from {table} where id < 0" if is_part else f"select max(id) from {table} where id > 0"
    number: int = (database.execute(last).fetchone()[0] or 0) + 1
    if number > most:
        return None
    return -number if is_part else number
