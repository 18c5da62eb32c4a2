"""The lengths of windows and periods, and the boundaries of periods in a time zone.

A *span* is a duration in microseconds, a number of readings or a number of calendar months.

Without a time zone, periods of a fixed duration are aligned to the Unix epoch, like Spark's windows. With a time zone,
a period longer than an hour follows the local clock, so a local day has 23 or 25 hours when the clocks change. A period
of up to an hour keeps its length, so the hour that repeats in autumn is a period of its own.
"""

import re
from datetime import UTC, date, datetime, timedelta
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import msgspec

from cluster.errors import FilterError
from cluster.rules.durations import SECOND, time_text

HOUR = 3600 * SECOND
DAY = 24 * HOUR
WEEK = 7 * DAY
MAX_READINGS = 1_000_000
MAX_MONTHS = 120

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)
_FIRST_MONDAY_US = 4 * DAY
_CYCLE_DAYS, _CYCLE_MONTHS = 146_097, 4800
"""The Gregorian calendar repeats every 400 years. Counting in such cycles avoids the range limits of `date`."""
_OFFSETS_FROM_US, _OFFSETS_UNTIL_US = -100 * 365 * DAY, 7000 * 365 * DAY
"""The range of times for which a zone's UTC offset is looked up. Other times use the offset at the nearer end."""
_ZONE_NAME = re.compile(r"[A-Z][A-Za-z0-9_+-]{1,30}(/[A-Za-z0-9_+-]{1,30}){0,2}")


class ReadingCount(msgspec.Struct, frozen=True):
    """The length of a count window, such as `100 readings`."""

    count: int


class Months(msgspec.Struct, frozen=True):
    """A number of calendar months. Periods of several months are counted from January 1970."""

    count: int


Span = int | ReadingCount | Months


def length_of(span: Span) -> int:
    """Return a span's length in its own unit: microseconds, readings or months."""
    return span if isinstance(span, int) else span.count


def span_text(span: Span) -> str:
    if isinstance(span, int):
        return time_text(span)
    unit = "reading" if isinstance(span, ReadingCount) else "month"
    return f"{span.count} {unit}{'s' * (span.count != 1)}"


def zone_named(name: str) -> ZoneInfo:
    """Return the time zone with an IANA name. Raises FilterError if there is none."""
    try:
        if _ZONE_NAME.fullmatch(name):
            return ZoneInfo(name)
    except ZoneInfoNotFoundError, ValueError, OSError:
        if not _has_zones():
            raise FilterError("this machine has no time zone database: install the Python package tzdata") from None
    raise FilterError(f"unknown time zone {name[:64]!r}: use an IANA name, such as 'Europe/Madrid' or 'UTC'")


def _has_zones() -> bool:
    try:
        return bool(ZoneInfo.no_cache("Europe/Madrid"))
    except ZoneInfoNotFoundError:
        return False


def fits_local_clock(span: int | Months) -> bool:
    """Return whether a period length can be aligned with a time zone's local clock.

    The length must divide an hour, be whole hours that divide a day, or be whole days or months.
    """
    return isinstance(span, Months) or HOUR % span == 0 or span % DAY == 0 or (span % HOUR == 0 and DAY % span == 0)


class Calendar:
    """Divides time into consecutive numbered periods. In a time zone, periods of whole weeks start on Monday."""

    def __init__(self, span: int | Months, timezone: str | None) -> None:
        self._span = span
        self._zone = None if timezone is None else zone_named(timezone)
        self._origin_us = 0
        if self._zone is not None and isinstance(span, int):
            if span <= HOUR:
                # Only the zone's fraction of an hour matters, as in India. Read it at a fixed date, January 2025.
                self._origin_us, self._zone = -self._offset_us(20_089 * DAY, is_local=False) % span, None
            elif span % WEEK == 0:
                self._origin_us = _FIRST_MONDAY_US
        self._cached = (0, 0, 0)
        """The most recently used period: its start, its end and its number."""

    def period(self, at_us: int) -> int:
        """Return the number of the period that contains a time."""
        start_us, end_us, period = self._cached
        if start_us <= at_us < end_us:
            return period
        local_us = at_us + self._offset_us(at_us, is_local=False)
        if isinstance(self._span, int):
            period = (local_us - self._origin_us) // self._span
        else:
            cycles, days = divmod(local_us // DAY, _CYCLE_DAYS)
            day = _EPOCH + timedelta(days)
            period = (cycles * _CYCLE_MONTHS + (day.year - 1970) * 12 + day.month - 1) // self._span.count
        # Near a clock change, the local time can point to a neighbouring period.
        while self.start_us(period) > at_us:
            period -= 1
        while self.start_us(period + 1) <= at_us:
            period += 1
        self._cached = self.start_us(period), self.start_us(period + 1), period
        return period

    def start_us(self, period: int) -> int:
        """Return the time at which a period starts. If that local time occurs twice, return the first occurrence."""
        if isinstance(self._span, int):
            local_us = period * self._span + self._origin_us
        else:
            cycles, months = divmod(period * self._span.count, _CYCLE_MONTHS)
            days = (date(1970 + months // 12, months % 12 + 1, 1) - _EPOCH.date()).days
            local_us = (cycles * _CYCLE_DAYS + days) * DAY
        return local_us - self._offset_us(local_us, is_local=True)

    def end_us(self, at_us: int) -> int:
        """Return the end of the period that contains a time."""
        self.period(at_us)
        return self._cached[1]

    def _offset_us(self, time_us: int, *, is_local: bool) -> int:
        """Return the zone's UTC offset at a time that is given on the local clock (`is_local`) or in UTC."""
        if self._zone is None:
            return 0
        moment = _EPOCH + min(max(time_us, _OFFSETS_FROM_US), _OFFSETS_UNTIL_US) * _MICROSECOND
        offset = (moment.replace(tzinfo=self._zone) if is_local else moment.astimezone(self._zone)).utcoffset()
        assert offset is not None, "the time has a zone"
        return offset // _MICROSECOND
