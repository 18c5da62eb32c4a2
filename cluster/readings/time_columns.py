"""Finds the columns in which a file has its readings' times, and parses their cells.

Files have forms that a broker cannot accept from a device, because only the whole file or the user can settle them:
dates in any order, dates as bare digits, and a time that is spread over several columns.
"""

import re
import shlex
import time
from collections.abc import Sequence
from datetime import UTC, timedelta, timezone, tzinfo
from typing import Final

from cluster.helpers.repeated_hour.hours import repeated_hour_near
from cluster.helpers.timestamps import Order, seconds_at
from cluster.language.normal import Value
from cluster.payloads.reading_time import TIME
from cluster.readings.source import Publication, ReadingsError

CLOCK: Final = re.compile(  # but no interval, such as 10:00-11:00
    r"(?i)(?!\d+:\d\d-)\d\d?:\d\d(?::\d\d(?:[.,]\d+)?)? ?(?:[ap](?:\.?m\.?)?)? ?(?:Z|UTC|GMT|[+-]\d\d:?\d\d)?"
)
DATE_OR_CLOCK: Final = r"\s*\d+(?:[-/.]\w+[-/.]|:)\d.*"
"""Matches a cell that begins like a date or a time of day, whether or not it can be read."""
DIGITS: Final = re.compile(r"((?:19|20)\d\d|\d\d)(\d\d)(\d\d)(\d\d)?(\d\d)?(\d\d)?", re.ASCII)
"""Matches a date without separators, such as 2026013122."""
SERIAL_DATES: Final = (29_221, 73_051)
"""The years 1980 to 2099 as spreadsheets count them: in days since 30 December 1899."""

_PARTS: Final = ("year|yyyy|yy|yr", "month|mm|mo", "day|dd|dy", "hour|hh|hr|hora", "minute|min|mm|mn", "second|sec|ss")
_AFFIX: Final = "(?:utc|gmt|local|unix|iso)?"
_NAME: Final = (
    f"{_AFFIX}(?:date|day|datum|fecha|(?:date|dateand|datum|fecha)?(?:time|timestamp|zeit|uhrzeit|hora)|ts){_AFFIX}"
)
ANY_NAME: Final = "|".join((_NAME, *_PARTS))
"""Matches the usual names of a time and of its parts."""
_CLOCK_NAME: Final = f"{_AFFIX}(?:time|zeit|uhrzeit|hora|hour|hh){_AFFIX}"
_ZONE_NAME: Final = "(?:utc|gmt|tz|timezone)offset|timezone|tz"
_ODD_CLOCK: Final = r"(?!(?:19|20)\d{6})\d{1,8}(?:\.\d+)?(?: ?- ?[\d.]+| ?\D{1,3})?|\d\d?(?:(?:\.\d\d){2}|[:h]\d.*)"
"""Matches other ways to write a time of day, such as 930, 9 am, 10.05.00 and 10:00-11:00."""
_INTERVALS = re.compile(r"[ T]\d\d?:\d\d-(\d\d:\d\d)\n.*[ T]\1-(?!\1)")  # the second begins where the first ends
_UTC = re.compile(r"(?i)(?:GMT|UTC)(?!(?!time|date)[a-z])(?: ?([+-])([01]?\d)(?::?([0-5]\d))?\b)?")
_LOCAL = re.compile(
    r"(?<![A-Z])(?:[A-Z][SD]T|(?:[ACEW]E|NZ|AK)[SD]?T|MES?Z)(?![A-Z])|(?i:local)|(?:Europe|America)/\w+"
)
_TICKS: Final = ((12, 16, 11_644_473_600), (63, 65, 62_135_596_800))
"""This century in Windows' and .NET's units of 100 ns, divided by 10**16, and the seconds from their zero to 1970."""
_MIDNIGHT = re.compile(r"[ T](?:0?0:00(?::00)?|12:00(?::00)? AM)$")


def first_values(head: Sequence[Publication]) -> Publication:
    return {name: value for one in reversed(head) for name, value in one.items()}


def time_columns(head: Sequence[Publication], attribute: str) -> tuple[list[str], list[str]]:
    """Return the attributes that together hold the time, and other likely choices, judging by a file's first readings.

    Args:
        attribute: A name in any case, or names joined by `+`. For `time`, other usual names are tried too.

    Raises:
        ReadingsError: The time of day is an interval, or a number of unknown unit.
    """
    cells = first_values(head)
    spelled = {name.lower(): name for name in cells} | {name: name for name in cells}
    names = [attribute] if attribute.lower() in spelled else attribute.split("+")
    found, others = [spelled.get(name) or spelled.get(name.lower(), name) for name in names], list[str]()
    if is_guessed := attribute.lower() == TIME:
        found, others = _usual_columns(head, cells, found[0])
    if both := _INTERVALS.search("\n".join(str(one.get(found[0])) for one in head)):
        raise ReadingsError(
            f"{found[0]} has intervals, one of which ends at {both[1]}; export the times in ISO 8601. To ignore the "
            "times, use --time-attribute ''"
        )
    day = _day_columns(found, cells)
    hour = next(iter(found[len(day) :]), "")
    if (most := _largest(head, hour)) > 25 or (most >= 0 and is_guessed and not is_time_name(hour, _PARTS[3])):
        raise ReadingsError(
            f"{hour} is {most}, which may be HHMM or a count; export it as a time of day, such as 09:30. For the "
            f"dates alone, use {flag_for(day)}" + f". If it counts hours, use {flag_for(found)}" * (most in range(26))
        )
    # A column with AM or PM, and one with an offset, complete a time of day that has none.
    for usual, form in (("ampm|meridiem|period", r"(?i)[ap]\.?m?\.?"), (f"{_ZONE_NAME}|offset", r"[+-]\d\d:?\d\d|Z")):
        for name in (name for name in cells if is_time_name(name, usual) and re.fullmatch(form, str(cells[name]))):
            text = str(joined([cells.get(one) for one in found]))
            if ":" in text and _is_date(f"{text} {cells[name]}") and not ("offset" in usual and zone_in(str(found))):
                found.append(name)
    return found, others


def _day_columns(names: Sequence[str], cells: Publication) -> Sequence[str]:
    """Return the first of a time's columns, which have its date, or its year, month and day."""
    return names[: 3 if len(str(cells.get(names[0]))) <= 4 else 1]


def has_hour_numbers(head: Sequence[Publication], names: Sequence[str]) -> bool:
    """Return whether a time's columns are a day and the number of an hour."""
    cells = first_values(head)
    return len(names) == len(_day_columns(names, cells)) + 1 and str(cells.get(names[-1])).isdecimal()


def _usual_columns(head: Sequence[Publication], cells: Publication, own: str) -> tuple[list[str], list[str]]:
    def named(pattern: str, form: re.Pattern[str] | str = ".*") -> list[str]:
        return [name for name in cells if is_time_name(name, pattern) and re.fullmatch(form, str(cells[name]))]

    clocks, odd = named(f"{_NAME}|{_PARTS[3]}", CLOCK), named(_CLOCK_NAME, _ODD_CLOCK)
    dates = [name for name in named(_NAME) if name not in odd and _may_be_date(name, cells[name])]
    dates.sort(key=lambda name: (name != own, zone_in(name) is None, bool(_LOCAL.search(name))))
    # A spreadsheet or a database adds midnight to the dates beside a column for the time of day.
    padded = [name for name in dates if clocks and all(_MIDNIGHT.search(str(one.get(name))) for one in head)]
    whole = [name for name in dates if has_time_of_day(cells[name]) and name not in padded]
    parts, others = dates[:1], []  # the date, or the year, month and day; then the hour and so on
    is_repeated = bool(dates) and len({one.get(dates[0]) for one in head}) < len(head)
    for pattern in _PARTS[3:] if dates else _PARTS:
        if not (name := next((name for name in named(pattern, r"\d+") if name not in parts), "")):
            break
        # Some of these names also stand for the relative humidity, a minimum, and millimetres of rain.
        if is_time_name(name, "min") and named("max"):
            break
        may_be_humidity = is_time_name(name, "hr") and ((dates and not is_repeated) or _largest(head, name) > 24)
        if may_be_humidity or (name == "mm" and is_time_name(parts[-1], "hour|hora")):
            others = ["+".join((*parts, name))]
            break
        parts.append(name)
    day = dates[:1] or (parts[:3] if len(parts) >= 3 else [])
    is_count = own in odd and not isinstance(cells[own], str) and (whole or not day)
    if is_count or (own in cells and own not in clocks + odd):
        return [own], [name for name in whole if name != own and zone_in(name)]
    if whole:
        return whole[:1], [] if zone_in(whole[0]) else whole[1:]
    if day:
        clocks.sort(key=lambda name: zone_in(name) != zone_in(day[0]))
        anywhere = [name for name in cells if is_repeated and CLOCK.fullmatch(str(cells[name]))]  # named after its zone
        return day + (clocks[:1] or parts[len(day) :] or odd[:1] or anywhere[:1]), [] if clocks else others
    dates = changing_dates(head)
    if len(dates) == 1 and has_time_of_day(cells[dates[0]]) != bool(clocks):
        return dates + clocks[:1], []
    # A spreadsheet's serial numbers are chosen so that they are refused, instead of being overlooked.
    serials = [name for name in named(_NAME) if own not in cells and _is_serial(cells[name])]
    return serials[:1] or [own], []


def changing_dates(head: Sequence[Publication]) -> list[str]:
    """Return the columns that may hold the time whatever their names are.

    A constant may be the time of a boot, and a plain number may be a meter's count, so neither is among them.
    """
    dates = [name for name, value in first_values(head).items() if _is_date(value)]
    return [name for name in dates if len({one.get(name) for one in head} - {None}) > 1]


def _is_serial(value: Value) -> bool:
    return isinstance(value, int | float) and SERIAL_DATES[0] <= value < SERIAL_DATES[1]


def _largest(head: Sequence[Publication], name: str) -> float:
    return max((value for one in head if isinstance(value := one.get(name), int | float)), default=-1)


def flag_for(names: Sequence[str]) -> str:
    return f"--time-attribute {shlex.quote('+'.join(names))}"


def is_time_name(name: str, pattern: str = f"{_NAME}|{_PARTS[0]}") -> bool:
    """Return whether a column has a usual name for a time, apart from case, punctuation and a unit."""
    return re.fullmatch(pattern, re.sub(r"[(\[,].*|[^a-z]", "", name.lower())) is not None


def joined(cells: Sequence[Value]) -> Value:
    """Join a date, or a year, month and day, with a time of day, or its parts. AM or PM and an offset may follow."""
    if None in cells:
        return None
    texts = [str(cell).zfill(2) for cell in cells]
    if texts[1:] and CLOCK.fullmatch(texts[1]):
        texts[0] = _MIDNIGHT.sub("", texts[0])
    if len(texts) >= 3 and texts[0].isdecimal() and len(texts[0]) <= 4:
        texts[:3] = ["-".join(texts[:3])]
    elif digits := DIGITS.fullmatch(texts[0]):
        texts[0] = "-".join(digits.groups()[:3])
    if not CLOCK.fullmatch(clock := " ".join(texts[1:])):
        clock = re.sub(r"^(\d+)\.(\d\d)\.", r"\1:\2:", re.sub(r" (?=\d)", ":", clock))
        clock = re.sub(r"^(\d\d)(\d\d)?(\d\d)?(?= |$)", lambda found: ":".join(found.groups("00")), clock)
        if clock[:1].isdecimal() and not CLOCK.fullmatch(clock):
            clock = f"and {clock}"  # or a parser of ISO 8601 would find some time in 10.5 or 10:00-11:00
    return f"{texts[0]} {clock}".strip()


def seconds_in_file(value: Value, order: Order | None = None, zone: tzinfo = UTC) -> float | None:
    """Return the Unix time of a cell, or None. With the order `year-first`, bare digits are a date."""
    if order == "year-first" and (digits := DIGITS.fullmatch(str(value))):
        value = "{}-{}-{} {}:{}:{}".format(*digits.groups("00"))
    elif order is None and isinstance(value, int):
        for first, last, zero_s in _TICKS:  # as Unix times in nanoseconds, they would be around 1974 and 1990
            if first <= value // 10**16 < last:
                return value / 10**7 - zero_s
    if isinstance(value, str) and " 24:00" in value:  # the end of a day, in files of hourly means
        return _end_of_day(value.replace(" 24:00", " 23:00"), order, zone)
    return seconds_at(value, order, zone)


def _end_of_day(last_hour: str, order: Order | None, zone: tzinfo) -> float | None:
    """Return the end of the hour that begins at 23:00. Some zones, such as Chile's, repeat that hour once a year."""
    if (at := seconds_at(last_hour, order, zone)) is None:
        return None
    hour = repeated_hour_near(at, zone)
    is_repeated = hour is not None and hour.start_s <= at < hour.change_s and seconds_at(last_hour, order, None) is None
    return at + 3600 + (hour.length_s if hour and is_repeated else 0)


def zone_in(header: str) -> tzinfo | None:
    """Return the zone that a header states, as in `Time (UTC)` or `Date Time, GMT+02:00`."""
    found = _UTC.search(header)
    if found is None or (not found[1] and _LOCAL.search(header)):
        return None
    return timezone(timedelta(hours=int(found[2] or 0), minutes=int(found[3] or 0)) * (-1 if found[1] == "-" else 1))


def unknown_zone(header: str, cells: Publication, assumed: tzinfo) -> str:
    """Return the words of a header, or the column, that suggest another zone than the assumed one, or ""."""
    own = str(assumed)
    words = [one for one in _LOCAL.findall(header) if one != own]
    columns = [f"{name} {value}" for name, value in cells.items() if is_time_name(name, _ZONE_NAME) and value != own]
    return next(iter(words + columns), "")


def looks_like_time(value: Value) -> bool:
    return _is_date(value) or 10**9 < (seconds_in_file(value) or 0) < 2 * time.time()


def has_time_of_day(value: Value) -> bool:
    return ":" in str(value) or sum(map(str.isdecimal, str(value))) > 8


def _is_date(value: Value) -> bool:
    """Return whether a value is a date in words, numbers with separators, or digits that begin with the year."""
    text = str(value)
    if text.replace(".", "", 1).isdecimal():
        return len(text) >= 8 and text.startswith(("19", "20")) and seconds_in_file(text, "year-first") is not None
    return isinstance(value, str) and any(seconds_in_file(value, order) is not None for order in (None, "year-first"))


def _may_be_date(name: str, value: Value) -> bool:
    """Return whether a column with a time's name has dates. Unreadable ones count, so that they are refused."""
    if looks_like_time(value):
        return True
    digits = sum(map(str.isdecimal, str(value)))
    is_text = isinstance(value, str) and not value.isdecimal()
    return digits > 4 and not CLOCK.fullmatch(str(value)) and (is_text or name.lower().startswith(("dat", "fecha")))
