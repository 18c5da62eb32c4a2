"""The clause of a subscription that asks for stored publications: `since 24h`, `warm 24h`, `before ...`, `partial`.

    clause = ("since" | "warm") moment ["before" moment] ["partial"]
    moment = "now" | duration | ISO 8601 time

The clause follows the filter or the rule. Neither can contain a name that is directly followed by a moment, so the
clause is found without parsing them, and `since` and `warm` remain valid attribute names.
"""

import re
from datetime import UTC, date, datetime, timedelta
from typing import NamedTuple, TypedDict

from cluster.errors import FilterError
from cluster.helpers.duration import PART, Duration, seconds_of
from cluster.helpers.timestamps import iso_text
from cluster.language.values import warn_naive

Moment = Duration | datetime | date
"""A point in time: "now", a duration before now such as "24h", a datetime, or ISO 8601 text (UTC without a zone).

A date means its local midnight. A number is a duration in seconds up to ten years, and Unix seconds above that.
"""

NOW = "now"
DURATION_S_MAX = 3650 * 86_400

_UNIX_SECONDS = re.compile(r"\d{9,10}(?:\.\d+)?")  # until the year 2286, so that milliseconds are refused
_MOMENT = rf"""(?:now|{PART}(?:\s*+{PART}){{0,5}}|\d{{4}}-[\w:.+-]++|"[^"\\]*+"|'[^']*+')(?![\w.])"""
_CLAUSE = re.compile(
    r""""(?:[^"\\]|\\.)*+"?|'[^']*+'?|`[^`]*+`?"""  # quoted text, which is skipped
    rf"|(?<![\w.$])(?P<word>since|warm)\s++(?P<since>{_MOMENT})"
    rf"(?:\s++before\s++(?P<before>{_MOMENT}))?(?P<partial>\s++partial\b)?",
    re.IGNORECASE | re.DOTALL,
)


class PastKeywords(TypedDict, total=False):
    """The keywords of `subscribe` that ask for stored publications."""

    since: Moment | None
    """First deliver the publications that the cluster has accepted since this time."""
    warm: Moment | None
    """Run the rule on the publications since this time, and deliver only the state that it reaches."""
    before: Moment | None
    """End the stream at this time, instead of continuing with live publications."""
    partial: bool
    """Accept a past that is not stored completely."""


class Past(NamedTuple):
    """A valid clause. `since` and `before` are moments as text; `before` is "" if the stream does not end."""

    since: str
    before: str = ""
    is_warm: bool = False
    is_partial: bool = False

    @property
    def word(self) -> str:
        """The word with which the clause starts."""
        return "warm" if self.is_warm else "since"

    @property
    def text(self) -> str:
        """The clause as it is written in a subscription."""
        before = f" before {self.before}" if self.before else ""
        return f"{self.word} {self.since}{before}{' partial' * self.is_partial}"


def split_past(text: str) -> tuple[str, Past | None]:
    """Return a subscription's text with spaces in place of the clause, and the clause (None if there is none).

    Positions in the returned text are those of the original.

    Raises:
        FilterError: A time is invalid, or there are several clauses.
    """
    lowered = text.lower()
    if "since" not in lowered and "warm" not in lowered:
        return text, None
    clauses = (found for found in _CLAUSE.finditer(text) if found["word"])
    clause = next(clauses, None)
    if clause is None:
        return text, None
    if (second := next(clauses, None)) is not None:
        raise FilterError("a subscription has one 'since' or 'warm', not several", position=second.start())
    since, before = (_canonical_moment(clause[name] or "", name, clause.start(name)) for name in ("since", "before"))
    past = Past(since, before, clause["word"].lower() == "warm", bool(clause["partial"]))
    return (text[: clause.start()] + " " * len(clause[0]) + text[clause.end() :]).rstrip(), past


def with_past(text: str, past: Past | None) -> str:
    """Append a clause to a subscription's text."""
    return text if past is None else f"{text} {past.text}"


def past_of(
    since: Moment | None = None, warm: Moment | None = None, before: Moment | None = None, partial: bool = False
) -> Past | None:
    """Build the clause from the keywords of `subscribe`, or return None if none is given. Raises FilterError."""
    if since is not None and warm is not None:
        raise FilterError("give 'since' or 'warm', not both")
    start, name = (since, "since") if warm is None else (warm, "warm")
    if start is None:
        if before is not None or partial:
            raise FilterError(f"'{'partial' if before is None else 'before'}' needs 'since' or 'warm'")
        return None
    return Past(
        moment_text(start, name), "" if before is None else moment_text(before, "before"), name == "warm", partial
    )


def time_us(moment: str, now_us: int, name: str = "since") -> int:
    """Convert a moment to microseconds since 1970. Raises ValueError, with a message that starts with `name`."""
    if moment == NOW:
        return now_us
    try:
        if _is_iso(moment):
            given = datetime.fromisoformat(moment)
            return round((given if given.tzinfo else given.replace(tzinfo=UTC)).timestamp() * 1e6)
        if ":" in moment:
            raise ValueError("08:00 may as well be a time of day")
        seconds = seconds_of(moment, name)
    except ValueError, OverflowError:
        raise ValueError(
            f"{name}: {moment[:40]!r} is not 'now', a duration such as 24h, or a time such as 2025-06-01T08:00Z"
        ) from None
    if not 0 <= seconds <= DURATION_S_MAX:
        raise ValueError(f"{name}: a duration is from 0 to 3650d; write a point in time as in 2025-06-01T08:00Z")
    return now_us - round(seconds * 1e6)


def age_us(moment: str) -> int:
    """Return how far back a moment can reach. A fixed time has no limit, because it may be used much later."""
    return 1 << 62 if _is_iso(moment) else -time_us(moment, 0)


def _is_iso(moment: str) -> bool:
    return moment[4:5] == "-"  # an ISO 8601 time starts with "YYYY-"


def moment_text(moment: Moment, name: str) -> str:
    """Return the argument `name` as text that `time_us` accepts. Raises FilterError."""
    if isinstance(moment, datetime):
        if moment.tzinfo is None:
            warn_naive("local time")
        return iso_text(round(moment.timestamp() * 1e6))
    if isinstance(moment, date):
        return moment_text(datetime(moment.year, moment.month, moment.day).astimezone(), name)
    try:
        text = moment if isinstance(moment, str) else f"{seconds_of(moment, name):f}"
    except TypeError, ValueError:
        raise FilterError(f"{name}: a {type(moment).__name__} is neither a time nor a duration") from None
    if not isinstance(moment, timedelta) and _UNIX_SECONDS.fullmatch(text) and float(text) > DURATION_S_MAX:
        return iso_text(round(float(text) * 1e6))
    return _canonical_moment(text or " ", name)  # "" would pass as a missing moment, while a blank is refused


def _canonical_moment(written: str, name: str, position: int | None = None) -> str:
    """Return a moment in a spelling that needs no quotes, or "" for "". Raises FilterError."""
    if not written:
        return ""
    moment = written.strip("\"' ")
    moment = moment.upper() if _is_iso(moment) else moment.lower()
    try:
        moment_us = time_us(moment, 0, name)  # with 0 as now, a duration gives its negative length
        if _is_iso(moment):
            return iso_text(moment_us)
    except (ValueError, OverflowError) as error:
        raise FilterError(str(error), position=position) from None
    if moment == NOW or re.fullmatch(PART, moment):
        return moment
    return f"{-moment_us / 1e6:f}".rstrip("0").rstrip(".") + "s"
