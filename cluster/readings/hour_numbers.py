"""Reads the days on which the clocks change, in a file that has a date and an hour's number for each reading.

On other days, the hour 5 is 05:00. On these days, some files go by the clock, and so omit or repeat a number. Others,
such as the exports of Spain's electricity distributors, count the hours since midnight: from 1 to 23, or from 1 to 25.
A day is *counted* if only that explains its numbers:

    a long day    has the number 25
    a short day   ends with 23, has no 0, and has the number that the clocks skip
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable
from datetime import datetime, tzinfo
from typing import Final

from cluster.helpers.timestamps import Order
from cluster.language.normal import Value
from cluster.readings.time_columns import seconds_in_file

HOUR_S: Final = 3_600
HOUR_25: Final = " 25:00:00"
_STAMP = re.compile(r"(?P<day>.+) (?P<number>\d\d):00:00")  # as `time_columns.joined` writes it


def counted_hours(stamps: Iterable[Value], order: Order | None, zone: tzinfo) -> dict[Value, float]:
    """Return the Unix time of each timestamp that belongs to a counted day."""
    days: defaultdict[str, dict[int, str]] = defaultdict(dict)  # each day's timestamps by number
    for stamp in stamps:
        if found := _STAMP.fullmatch(str(stamp)):
            days[found["day"]][int(found["number"])] = found[0]
    counted: dict[Value, float] = {}
    for day, numbered in days.items():
        start_s, end_s = (seconds_in_file(f"{day} {clock}", order, zone) for clock in ("00:00", "24:00"))
        if start_s is not None and end_s is not None and _is_counted(numbered, start_s, end_s, zone):
            counted |= {stamp: start_s + number * HOUR_S for number, stamp in numbered.items()}
    return counted


def _is_counted(numbers: Collection[int], start_s: float, end_s: float, zone: tzinfo) -> bool:
    hours = (end_s - start_s) / HOUR_S
    if hours == 24 or max(numbers) != hours or 0 in numbers:
        return False
    shown = {datetime.fromtimestamp(start_s + hour * HOUR_S, zone).hour for hour in range(int(hours))}
    return not shown.issuperset(numbers)


def by_the_clock(stamp: Value) -> Value:
    """Write the hour 25 as the end of its day, so that a survey can read the date before it knows the day's length."""
    return stamp.replace(HOUR_25, " 24:00:00") if isinstance(stamp, str) else stamp
