"""Detects the format and range of the timestamps in a file of readings, including the order of a date's parts."""

import math
import re
import time
from collections.abc import Iterable, Mapping
from copy import deepcopy
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from itertools import chain, islice
from typing import Final

from cluster.helpers.repeated_hour.files import FileLayout, FilePasses
from cluster.helpers.repeated_hour.hours import repeated_hour_near
from cluster.helpers.timestamps import DATE, EARLIEST, GPS_START_S, ORDERS, Order, form_of, is_unset, iso_text
from cluster.language.normal import Value
from cluster.payloads.reading_time import AHEAD_S, COUNTER_MAX, TIME, reading_time_s
from cluster.readings import time_columns as columns
from cluster.readings.hour_numbers import HOUR_25, by_the_clock, counted_hours
from cluster.readings.source import Publication, ReadingsError
from cluster.readings.time_columns import CLOCK, DIGITS, SERIAL_DATES, joined, seconds_in_file

DAY_S: Final = 86_400
HEAD_READINGS: Final = 1_000
"""The number of readings in which the columns of the time are looked for."""
PRINTABLE_S: Final = 6 * 10**10
"""Timestamps are clamped to plus or minus this value for printing, because `datetime` has a limited range."""
IGNORE: Final = "To ignore the times, use --time-attribute ''"


class NoDatesError(ReadingsError):
    """No reading has a date. `has_attribute` is true if the time's attribute exists, but holds something else."""

    def __init__(self, message: str, *, has_attribute: bool) -> None:
        super().__init__(message)
        self.has_attribute = has_attribute


@dataclass(slots=True)
class Times:
    """The format and statistics of a source's timestamps, collected in a first pass."""

    attribute: str
    order: Order | None = None
    """The order of a date's parts, if the source has dates that need one."""
    zone: tzinfo = UTC
    """The time zone of text that has none."""
    more: tuple[str, ...] = ()
    """The attributes with the rest of the timestamp, if `attribute` has only the date or the year."""
    form: str = ""
    """The timestamp format: "text", "seconds", "milliseconds", "microseconds" or "nanoseconds"."""
    ascending: bool = True
    """Whether the timestamps never decrease."""
    first: float = math.inf
    """The earliest timestamp, as Unix time."""
    last: float = -math.inf
    readings: int = 0
    count: int = 0
    """The number of readings with a valid timestamp."""
    unread: int = 0
    """The number of readings whose timestamp cannot be parsed."""
    example: Value = None
    """The first timestamp that could not be parsed."""
    lacks_zone: bool = False
    """Whether the first timestamp depends on `zone`."""
    steps_s: float = 0.0
    """The sum of the distances between consecutive timestamps."""
    overrides_zone: bool = False
    """Whether `zone` is from the header, although the user has given one too."""
    undated: tuple[int, Value] | None = None
    """The number and the timestamp of the first reading whose time is missing, invalid, or from an unset clock."""
    skipped: tuple[int, Value] | None = None
    """The same for the first local time that does not exist in `zone`, because summer time begins."""
    is_zone_given: bool = False
    """Whether `zone` is from the user or the header, and not just the default."""
    layout: FileLayout = field(default_factory=FileLayout)
    """What the survey has learnt about the file's order and series, for resolving times in a repeated hour."""
    passes: FilePasses | None = None
    """Resolves the times in a repeated hour. None during the survey, which puts them all into the first pass."""
    counted: Mapping[Value, float] = field(default_factory=dict)
    """The Unix times of the hours that the file counts instead of going by the clock; see `hour_numbers.py`."""
    _previous: float = -math.inf  # the previous valid timestamp

    @property
    def name(self) -> str:
        """The attributes, as `--time-attribute` takes them."""
        return "+".join((self.attribute, *self.more))

    @property
    def span(self) -> str:
        return " to ".join(time_text(at) for at in (self.first, self.last))

    def blank(self) -> Times:
        """Return the same format without the statistics, for another pass over the source."""
        return Times(
            self.attribute, self.order, self.zone, self.more, overrides_zone=self.overrides_zone, counted=self.counted
        )

    def is_counter(self, at: float) -> bool:
        """Return whether a timestamp counts from a start of its own, as an uptime does."""
        return self.form == "seconds" and abs(at) < COUNTER_MAX

    def fault(self) -> str:
        """Return why a broker would store some of the readings under a wrong time, and the remedy, or ""."""
        if not self.count or self.is_counter(self.last):
            return ""
        if self.undated is not None:
            number, value = self.undated
            if value is None:
                return f"reading {number:,} has no {self.name}, unlike others; add it, or delete the row. {IGNORE}"
            if str(value).endswith(HOUR_25):
                return (
                    f"{self.name} of reading {number:,} is {value!r}, but that day does not have 25 hours in "
                    f"{self.zone}; specify the file's zone with --timezone, or correct the row. {IGNORE}"
                )
            return (
                f"{self.name} of reading {number:,} is {value!r}, which is no valid time; correct it, or delete the "
                f"row. {IGNORE}"
            )
        if self.skipped is not None:
            number, value = self.skipped
            return (
                f"{self.name} of reading {number:,} is {value!r}, which the clocks of {self.zone} skip. If the file's "
                "clock keeps one offset all year, use a fixed zone, such as --timezone Etc/GMT-1 for UTC+1. If it "
                "follows summer time, correct that day's rows, or export the times with offsets"
            )
        if self.last > time.time() + AHEAD_S:
            return (
                f"{self.name} runs until {time_text(self.last)}, which is over an hour in the future; for local times, "
                f"use --timezone. {IGNORE}"
            )
        return ""

    def value(self, publication: Publication) -> Value:
        value = publication.get(self.attribute)
        if not self.more:
            return value
        stamp = joined([value, *map(publication.get, self.more)])
        return time_text(self.counted[stamp]) if stamp in self.counted else stamp

    def at(self, publication: Publication) -> float | None:
        """Return a reading's Unix time, or None if it is missing, invalid, or from a clock that was never set."""
        at = seconds_in_file(self.value(publication), self.order, self.zone)
        return None if at is not None and at < EARLIEST <= self.last else at  # unless all times are that early

    def depends_on_zone(self, value: Value, at: float) -> bool:
        """Return whether a timestamp, which was parsed as `at`, is a local time without a zone."""
        return at != seconds_in_file(value, self.order, timezone.max)

    def add(self, value: Value, reading: Publication) -> float | None:
        """Add a reading's timestamp `value` to the totals. Return its Unix time, or None if it cannot be parsed."""
        self.readings += 1
        at = seconds_in_file(value, self.order, self.zone)
        if self.undated is None and (at is None or self._is_from_unset_clock(value, at)):
            self.undated = self.readings, value
        if at is None:
            self.unread += value is not None
            self.example = value if self.example is None else self.example
            return None
        if not self.count:
            self.form = "text" if self.order == "year-first" else form_of(value)
            self.lacks_zone = self.depends_on_zone(value, at)
        if not isinstance(self.zone, timezone):  # a fixed offset neither skips nor repeats an hour
            if self.skipped is None and self._is_skipped(value, at):
                self.skipped = self.readings, value
            at = self._in_its_pass(value, at, reading)
        self.steps_s += abs(at - self._previous) if self.count else 0
        self.count += 1
        self.first = min(self.first, at)
        self.last = max(self.last, at)
        self.ascending = self.ascending and at >= self._previous
        self._previous = at
        return at

    def _in_its_pass(self, value: Value, at: float, reading: Publication) -> float:
        self.layout.add_time(at)
        hour = repeated_hour_near(at, self.zone)
        if hour is None or not self.depends_on_zone(value, at):
            return at
        self.layout.add_reading(hour, at, reading)
        return at if self.passes is None else self.passes.time_s(hour, at, reading)

    def _is_skipped(self, value: Value, at: float) -> bool:
        if not 0 < at < PRINTABLE_S:
            return False
        offset = datetime.fromtimestamp(at, self.zone).utcoffset() or timedelta()
        return seconds_in_file(value, self.order, timezone(offset)) != at

    def _is_from_unset_clock(self, value: Value, at: float) -> bool:
        if at == GPS_START_S:  # an archive passes through this midnight, whereas a tracker jumps to it
            return columns.has_time_of_day(value) and abs(at - self._previous) > DAY_S
        return is_unset(at) and reading_time_s({TIME: time_text(at)}, math.inf) == math.inf


def time_text(at: float) -> str:
    return iso_text(round(min(max(at, -PRINTABLE_S), PRINTABLE_S) * 1e6))


def archived_time_text(at: float) -> str:
    """Write a time that is known to be true, so that a broker or a table does not take it for an unset clock's."""
    # The midnight at which GPS starts counts only as a plain day. A survey refuses the other times of unset clocks.
    return time_text(at).partition("T")[0] if at == GPS_START_S else time_text(at)


def survey_times(
    publications: Iterable[Publication],
    attribute: str,
    order: Order | None = None,
    zone: tzinfo | None = None,
    units: Mapping[str, str] | None = None,
    default_zone: tzinfo = UTC,
) -> Times:
    """Scan all readings to detect the columns, format and range of their timestamps.

    Args:
        order: One of ORDERS, or `unix` to take every number for a Unix time. By default it is detected.
        units: Each column's text between the header and the data, which may state a zone.
        default_zone: Applies without `zone`. Unlike `zone`, it is not trusted if the file hints at another one.

    Raises:
        NoDatesError: The readings have no dates.
        ReadingsError: Their dates cannot be read, are ambiguous, or give an implausible span.
    """
    publications = iter(publications)
    head = list(islice(publications, HEAD_READINGS))
    names, others = columns.time_columns(head, attribute)
    header = " ".join(f"{name} {(units or {}).get(name, '')}" for name in names)
    stated = columns.zone_in(header)
    times = Times(names[0], order, stated or zone or default_zone, tuple(names[1:]), is_zone_given=bool(stated or zone))
    if len(names) > 2 and order is None and any(len(str(one.get(names[0], "none"))) <= 2 for one in head):
        times.order = "year-first"  # the first column has a year of two digits
    # A later date may settle the order, and the readings are scanned only once. So from the first ambiguous date on,
    # each timestamp is parsed in every possible order.
    rivals: dict[Order, Times] = {}
    doubtful: Value = None
    has_hour_numbers = columns.has_hour_numbers(head, names)
    first_readings: dict[Value, int] = {}  # with hour numbers, the number of the first reading of each timestamp
    for number, publication in enumerate(chain(head, publications), 1):
        value = times.value(publication)
        if has_hour_numbers:
            first_readings.setdefault(value, number)
            value = by_the_clock(value)
        if doubtful is None and times.order is None and (orders := possible_orders(value)):
            doubtful, rivals = value, {one: replace(deepcopy(times), order=one) for one in orders}
        for one in rivals.values() if len(rivals) > 1 else (times, *rivals.values()):
            one.add(value, publication)
    if len(rivals) > 1:
        times = _settled(rivals, str(doubtful))
    elif rivals and rivals["year-first"].count > 0.9 * times.count:  # few Unix times spell a date
        times = rivals["year-first"]
    if times.readings and not times.count:
        raise _no_times(times, head, attribute)
    if has_hour_numbers:
        times = _with_counted_hours(times, first_readings)
    if times.order is None and times.form not in ("", "text"):
        _check_numbers(times)
    if times.lacks_zone:
        # A user who names the zone of a local time has chosen that column over one in UTC.
        _check_other_columns(times, head, [other for other in others if not (zone and columns.zone_in(other))])
        times.overrides_zone = bool(stated and zone)
        if not times.is_zone_given and (words := columns.unknown_zone(header, columns.first_values(head), times.zone)):
            raise ReadingsError(
                f"the file says {words!r}, so {times.name} may not be in {times.zone}. Specify its zone, such as "
                "--timezone Europe/Madrid or --timezone UTC"
            )
    return times


def _with_counted_hours(times: Times, first_readings: Mapping[Value, int]) -> Times:
    """Find the days whose hours are counted, and correct the survey's range and faults, which go by the clock."""
    counted = counted_hours(first_readings, times.order, times.zone)
    again = times.blank()
    for stamp, number in first_readings.items():
        again.readings = number - 1
        again.add(time_text(counted[stamp]) if stamp in counted else stamp, {})
    times = replace(times, counted=counted, undated=again.undated, skipped=again.skipped)
    return replace(times, first=again.first, last=again.last) if counted else times


def _check_other_columns(times: Times, head: list[Publication], others: list[str]) -> None:
    """Refuse a file in which other columns could hold the time as well, and would give other times."""
    for other in others:
        first, *more = [other] if other in columns.first_values(head) else other.split("+")
        stated = columns.zone_in(other)
        rival = Times(first, times.order, stated or times.zone, tuple(more))
        pairs = [(times.at(one), rival.at(one)) for one in head if rival.value(one) is not None]
        if all(theirs is not None for _, theirs in pairs) and any(own != theirs for own, theirs in pairs):
            keep = "--timezone for the local time" if stated else columns.flag_for([times.name])
            raise ReadingsError(
                f"the time may be in {times.name} or in {other}, which differ. "
                f"Use {columns.flag_for([other])}, or {keep}"
            )


def possible_orders(value: Value) -> tuple[Order, ...]:
    text = str(value).strip()
    if len(text) >= 8 and (digits := DIGITS.fullmatch(text)):
        return ORDERS[2:] if len(digits[1]) == 4 else ()
    match = DATE.fullmatch(text)
    return () if match is None or len(match[1]) == 4 else ORDERS[: 3 if len(match[4]) < 3 else 2]


def _settled(rivals: dict[Order, Times], example: str) -> Times:
    """Return the order that a file's dates such as 02/03/26 have. Raises ReadingsError if the file does not show it."""
    day, month, year = rivals["day-first"], rivals["month-first"], rivals.get("year-first")
    tomorrow = time.time() + DAY_S
    if year is not None and (year.count < max(day.count, month.count, 1) or year.last > tomorrow):
        year = None
    times = day if day.count > month.count else month
    why = ""
    if seconds_in_file(times.example, "day-first" if times is month else "month-first") is not None:
        why = "the file has dates with the day first and dates with the month first"
    elif day.count == month.count > 0:
        has_dots, has_am_pm = "." in example[:3], re.search(r"(?i)\d ?[ap]", example) is not None
        times = day if has_dots else month
        why = "nothing else in the file distinguishes the day from the month" if has_dots == has_am_pm else ""
    if year is not None and not why:
        # The year is usually last. But if it is first, each new day looks like a new year.
        if year.count > times.count or times.last > tomorrow or times.steps_s > 10 * year.steps_s + DAY_S:
            why = f"the file runs from {times.span} with the year last, but from {year.span} with the year first"
        elif year.steps_s < DAY_S and times.first != year.first:
            why = "nothing else in the file distinguishes the day from the year"
    if why:
        flags = ", ".join(f"--dates {one.order}" for one in (day, month, year) if one is not None and one.count)
        raise ReadingsError(f"{times.name} is {example!r}, and {why}. Specify which comes first: {flags}")
    return times


def _check_numbers(times: Times) -> None:
    """Refuse numbers that are unlikely to be Unix times."""
    if SERIAL_DATES[0] <= times.first <= times.last < SERIAL_DATES[1]:
        # They are not converted, because they could also count seconds.
        date = (datetime(1899, 12, 30) + timedelta(days=times.first)).date()
        raise ReadingsError(
            f"{times.name} is {times.first:.11g}, which is {date} in a spreadsheet but 1970-01-01 as a Unix time; "
            "export the column as dates in ISO 8601, or as Unix times. If it counts seconds, use --dates unix"
        )
    if times.first > time.time() + 5 * 365 * DAY_S or (times.form != "seconds" and times.last < EARLIEST):
        raise ReadingsError(
            f"{times.name} runs from {times.span} as a Unix time, which is implausible. Use --dates year-first if "
            "its digits are a year, month, day and time, or else --dates unix"
        )


def _no_times(times: Times, head: list[Publication], asked: str) -> ReadingsError:
    """Return the error for a source without timestamps, which suggests attributes that look like one."""
    cells, example = columns.first_values(head), str(times.example)
    near = [name for name, value in cells.items() if name != times.name and columns.looks_like_time(value)]
    is_clock = CLOCK.fullmatch(example) is not None
    flag = near[:1] + [times.name] * bool(near and is_clock and not columns.has_time_of_day(cells[near[0]]))
    hint = f"; it may be in {' or '.join(near[:3])}: {columns.flag_for(flag)}" if near else ""
    why = f"{times.name} is not a timestamp, for example {example!r}" if times.unread else f"no reading has {asked}"
    is_misread = asked != TIME or is_clock or sum(map(str.isdecimal, example)) >= 4
    if is_misread or columns.changing_dates(head):
        hint += "; export the times in ISO 8601" * bool(times.unread)
        return ReadingsError(f"{why}{hint}. {IGNORE}")
    return NoDatesError(why + (hint or "; see --time-attribute"), has_attribute=bool(times.unread))
