"""Decides when a reading was taken, for rules, sinks, the map, the history and Spark.

A reading's time is the first usable one of:

1. the device's timestamp, in the attribute `time`;
2. the time at which the first broker accepted it, which a gateway or link has added;
3. the time at which this cluster accepted it.

A negative `time_offset` is added to the last two. A rule without `at` skips the first, because its timers must not
depend on a device's clock. The output's column `time_published` counts only on request, because subscribers do not get
it, and it depends on how the publisher batches. `spark/times.py` has the same definition for Spark.
"""

import re
from collections.abc import Mapping
from typing import Any, Final

from cluster.helpers.timestamps import EARLIEST, is_unset_gps, seconds_at
from cluster.wire.origin import ORIGIN_CLUSTER

TIME: Final = "time"
TIME_OFFSET: Final = "time_offset"
"""A device's time that is relative to the present, in seconds, as the reader of a split SenML pack names it."""
OFFSET_MAX_S: Final = 2**28  # in SenML, only smaller times are relative
EDGE_TIME: Final = "edge.time"
ORIGIN_TIME: Final = "origin.time"
"""Counts only together with ORIGIN_CLUSTER, because applications may use the name too."""
STAMPS: Final = (TIME_OFFSET, EDGE_TIME, "edge.time_error", ORIGIN_TIME, "origin.instance", "origin.sequence")
"""The numeric attributes that brokers add, which are no measurements."""
AHEAD_S: Final = 3_600  # by default, a timestamp that is further in the future is a clock error
COUNTER_MAX: Final = 10**8
"""A smaller number in `time` is an uptime, a duration or the time of an unset clock, and no timestamp."""
YEAR_1_S: Final = -62_135_596_800
ARCHIVE_S: Final = (YEAR_1_S + COUNTER_MAX, -86_400)
"""The valid times before COUNTER_MAX. The others are from an unset clock, which counts from the year 1 or 1970."""
YEAR_1900_S: Final = -2_208_988_800
UNSET_1900_S: Final = (YEAR_1900_S - 3 * 86_400, YEAR_1900_S + 2 * 86_400)
"""The first day, in any zone, of an unset clock that counts from about 1900, as in NTP, C's `struct tm` and OLE.

Its later days cannot be distinguished from those of an archive. Neither end is included, and a PLAIN_DAY is no clock's.
"""

_DAY = r"\d{4}[-/.]\d\d?[-/.]\d\d?|\d{8}"
# Python reads 24:00 as the end of the day, and Spark as no time.
_CLOCK = r"(?!24)(?:\d\d?:\d\d(?::\d\d(?:[.,]\d+)?)?|\d{6}(?:[.,]\d+)?|\d{4}|\d\d)"
_HOURS = r"[+-](?:0\d|1[0-7])"
_ZONE = rf"{_HOURS}| ?(?:UTC|GMT|Z|Z\[UTC\]|(?:UTC|GMT)?{_HOURS}:?[0-5]\d(?: [A-Z]{{3,5}}|\[[\w/+-]{{1,40}}\])?)"
TEXT_TIME: Final = rf"(?i)\s*((?:{_DAY})(?:[ T_/:-](?:{_CLOCK})(?:{_ZONE})?)?|[1-9]\d{{8,}}(?:\.\d+)?)\s*"
"""The text that counts as a device's timestamp. Python and Java read this pattern alike.

Each of their own parsers accepts more. A date such as 02/03/2026 is ambiguous, and so is a zone's name such as CST.
"""
_TEXT_TIME = re.compile(TEXT_TIME, re.ASCII)
PLAIN_DAY: Final = rf"\s*(?:{_DAY})\s*"
LOCAL_TIME: Final = rf"(?i)\s*(?:{_DAY})(?:[ T_/:-]{_CLOCK})?\s*"
"""The forms of TEXT_TIME that have no zone."""


def first_accepted_s(attributes: Mapping[str, Any], accepted_s: float) -> float | None:
    """Return when the first broker accepted a reading, or None unless a gateway or link has forwarded it.

    The result is never after `accepted_s`, when this cluster accepted it. A stamp from an unset clock is ignored.
    """
    stamps = attributes.get(EDGE_TIME), attributes.get(ORIGIN_TIME) if ORIGIN_CLUSTER in attributes else None
    usable = [one for one in stamps if (type(one) is float or type(one) is int) and one >= EARLIEST]
    return min(accepted_s, *usable) if usable else None


def _is_clock_start(timestamp: object, device_s: float) -> bool:
    """Return whether a time is in the first day of an unset clock that counts from 1900 or from the start of GPS."""
    if UNSET_1900_S[0] < device_s < UNSET_1900_S[1] or is_unset_gps(device_s):
        return not (isinstance(timestamp, str) and re.fullmatch(PLAIN_DAY, timestamp))
    return False


def reading_time_s(
    attributes: Mapping[str, Any], accepted_s: float, *, name: str = TIME, ahead_s: int = AHEAD_S
) -> float:
    """Return when a reading was taken, in Unix seconds.

    Args:
        name: The attribute with the device's timestamp.
        ahead_s: A time that is further ahead of `accepted_s` is ignored as a clock error.
    """
    timestamp = attributes.get(name)
    if timestamp is not None and (
        _TEXT_TIME.fullmatch(timestamp) if isinstance(timestamp, str) else abs(timestamp) >= COUNTER_MAX
    ):
        device_s = seconds_at(timestamp)
        if (
            device_s is not None
            and (COUNTER_MAX <= device_s <= accepted_s + ahead_s or ARCHIVE_S[0] <= device_s <= ARCHIVE_S[1])
            and not _is_clock_start(timestamp, device_s)
        ):
            return device_s
    sent_s = first_accepted_s(attributes, accepted_s) or accepted_s
    offset_s = attributes.get(TIME_OFFSET)
    if (type(offset_s) is float or type(offset_s) is int) and -OFFSET_MAX_S < offset_s < 0:
        return sent_s + offset_s
    return sent_s
