"""Gives each reading of a file its time in the attribute `time`, in a form that a broker understands.

`kittiwake replay` publishes these readings, and `kittiwake check` tests them, so both agree with the broker.
"""

import math
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, tzinfo
from typing import Final

from cluster.helpers.quantities import plural
from cluster.helpers.timestamps import GPS_START_S
from cluster.payloads.reading_time import TIME, reading_time_s
from cluster.readings.source import Publication, Readings, ReadingsReport
from cluster.readings.times import Times, possible_orders, survey_times, time_text

DISPLACED: Final = "time_in_file"
"""The new name of a reading's attribute `time`, if its time is taken from other attributes."""


class DatedReadings:
    """A source whose readings have their time in `time`. A value that a broker reads alike is left as it is.

    Args:
        surveyed: The format of the source's timestamps, or None to change nothing.

    Iteration raises ReadingsError at an ambiguous date that the survey has not seen.
    """

    def __init__(self, source: Readings, surveyed: Times | None) -> None:
        self._source = source
        self.surveyed = surveyed
        self.seen: Times | None = None
        """The timestamps of the current or most recent pass."""
        self._oddities: Counter[str] = Counter()  # the number of readings, by what the user should know of them

    @property
    def report(self) -> ReadingsReport:
        return self._source.report

    @property
    def fraction(self) -> float:
        return self._source.fraction

    @property
    def times(self) -> Times | None:
        """The format and range of the timestamps in the readings that this source yields."""
        times = self.surveyed
        if times is None or times.is_counter(times.last):
            return times
        return replace(times, attribute=TIME, more=(), zone=UTC)

    def __iter__(self) -> Iterator[Publication]:
        return iter(self._source) if self.surveyed is None else self._dated(self.surveyed)

    def _dated(self, surveyed: Times) -> Iterator[Publication]:
        seen = self.seen = Times(surveyed.attribute, surveyed.order, surveyed.zone, surveyed.more)
        seen.overrides_zone, self._oddities = surveyed.overrides_zone, Counter()
        is_elsewhere = TIME not in (seen.attribute, *seen.more) and not surveyed.is_counter(surveyed.last)
        for reading in self._source:
            value = seen.value(reading)
            if seen.order is None and isinstance(value, str) and len(possible_orders(value)) > 1:
                # The survey ended before this date, as it may in a pipe. The date settles the order, or is refused.
                seen.order = survey_times([{seen.name: value}], seen.name).order
            at = seen.add(value)
            if at is not None and not seen.is_counter(at) and reading_time_s(reading, math.inf) != at:
                if is_elsewhere and TIME in reading:
                    self._oddities[f"whose own attribute {TIME} is renamed to {DISPLACED}"] += 1
                    reading[DISPLACED] = reading[TIME]
                # A broker takes that midnight for a GPS receiver's without a fix, unless it is written as a plain day.
                is_archived = at == GPS_START_S and seen.undated is None
                reading[TIME] = time_text(at).partition("T")[0] if is_archived else time_text(at)
                if _is_repeated(at, seen.zone):
                    self._oddities["in an hour that the clock repeats, taken as its first"] += 1
            yield reading

    def remarks(self) -> Iterator[str]:
        """Describe the most recent pass: its first and last time, and how the times were read."""
        if (seen := self.seen) is None:
            return
        if seen.is_counter(seen.last):
            as_new = "a broker dates such readings by their arrival"
            yield f"time:    {seen.name} counts from {seen.first:.11g} to {seen.last:.11g}, which is no date; {as_new}"
        elif seen.count:
            how = (seen.name, seen.order, f"taken as {seen.zone}" * seen.lacks_zone)
            yield f"time:    {seen.span} ({', '.join(filter(None, how))})"
        if seen.overrides_zone:
            yield f"warning: --timezone is not used, because the header states {seen.zone}"
        yield from (f"warning: {plural(count, 'reading')} {what}" for what, count in self._oddities.items())


def _is_repeated(at: float, zone: tzinfo) -> bool:
    """Return whether the zone's clocks show this time again, because summer time ends."""
    if zone is UTC or not 0 < at < time.time():
        return False
    return datetime.fromtimestamp(at, zone).replace(fold=1).timestamp() != at
