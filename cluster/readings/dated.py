"""Gives each reading of a file its time in the attribute `time`, in a form that a broker understands.

`kittiwake replay` publishes these readings, and `kittiwake check` tests them, so both agree with the broker.
"""

import math
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC
from typing import Final

from cluster.helpers.quantities import plural
from cluster.helpers.repeated_hour.files import FilePasses
from cluster.payloads.reading_time import TIME, reading_time_s
from cluster.readings.source import Publication, Readings, ReadingsReport
from cluster.readings.times import Times, archived_time_text, possible_orders, survey_times, time_text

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
        seen = self.seen = surveyed.blank()
        self._oddities = Counter()
        seen.passes = FilePasses(surveyed.layout)
        # A table reads a time without a zone in its own zone, which need not be that of the file.
        needs_zone = surveyed.is_zone_given and surveyed.lacks_zone
        is_elsewhere = TIME not in (seen.attribute, *seen.more) and not surveyed.is_counter(surveyed.last)
        for reading in self._source:
            value = seen.value(reading)
            if seen.order is None and isinstance(value, str) and len(possible_orders(value)) > 1:
                # The survey ended before this date, as it may in a pipe. The date settles the order, or is refused.
                seen.order = survey_times([{seen.name: value}], seen.name).order
            at = seen.add(value, reading)
            if at is not None and not seen.is_counter(at) and (needs_zone or reading_time_s(reading, math.inf) != at):
                if is_elsewhere and TIME in reading:
                    self._oddities[f"whose own attribute {TIME} is renamed to {DISPLACED}"] += 1
                    reading[DISPLACED] = reading[TIME]
                reading[TIME] = archived_time_text(at) if seen.undated is None else time_text(at)
            yield reading

    def remarks(self) -> Iterator[str]:
        """Describe the most recent pass: its first and last time, and how the times were read."""
        if (seen := self.seen) is None or self.surveyed is None:
            return
        yield from remarks_on_times(seen, seen.passes)
        yield from (f"warning: {plural(count, 'reading')} {what}" for what, count in self._oddities.items())
        hours = () if seen.passes is None else seen.passes.readings
        if any(seen.layout.repeats_end(one) != self.surveyed.layout.repeats_end(one) for one in hours):
            yield (
                "warning: the end of a repeated hour occurs twice, beyond the part that was scanned, so both readings "
                "have the same time; to tell them apart, read the whole input from a file"
            )


def remarks_on_times(seen: Times, passes: FilePasses | None) -> Iterator[str]:
    """Describe the first and last time of a file, and how its times were read."""
    if seen.is_counter(seen.last):
        as_new = "a broker dates such readings by their arrival"
        yield f"time:    {seen.name} counts from {seen.first:.11g} to {seen.last:.11g}, which is no date; {as_new}"
    elif seen.count:
        how = (seen.name, seen.order, f"taken as {seen.zone}" * seen.lacks_zone)
        yield f"time:    {seen.span} ({', '.join(filter(None, how))})"
    if seen.counted:
        yield "time:    on the days on which the clocks change, the hours are counted from midnight"
    if seen.overrides_zone:
        yield f"warning: --timezone is not used, because the header states {seen.zone}"
    if passes is not None and passes.readings:
        readings = plural(passes.readings.total(), "reading")
        yield f"time:    {readings} in an hour that the clock repeats, {passes.in_second_pass:,} in its second pass"
