"""Cron expressions with five fields: `minute hour day-of-month month day-of-week`. cronsim evaluates them.

A field is `*`, a number, a range (`1-5`), any of these with a step (`*/15`, `8-18/2`), or a comma-separated list.
Months and weekdays may be named (`jan`, `mon`), and Sunday is 0 or 7. If both day fields are restricted, a day matches
when either field does. Seconds, `@daily`, `L`, `W` and `#` are rejected.

Times are wall-clock times. A time that daylight saving skips is interpreted with the offset before the change, and a
repeated time matches only its first occurrence. cronsim has other rules for both, so it only gets naive datetimes.
"""

import re
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from cluster.errors import ConfigError

FIELDS: Final = {
    "minute": "0 to 59",
    "hour": "0 to 23",
    "day of month": "1 to 31",
    "month": "1 to 12 or jan to dec",
    "day of week": "0 to 7 or sun to sat",
}

_EXTENSION: Final = re.compile(r"[^0-9a-z*,/-]|(?<![a-z])l")
"""Matches syntax that cronsim accepts but a policy does not: `L`, `LW`, `#` and non-ASCII letters."""

_UNTIL_SUNDAY: Final = re.compile(r"\b(0*[1-7]|mon|tue|wed|thu|fri|sat)-(?:sun|0+)\b")
"""Matches a weekday range such as `fri-sun`, which cronsim accepts only as `fri-7`."""


@dataclass(frozen=True)
class Cron:
    expression: str

    def last(self, until_s: float, after_s: float, zone: ZoneInfo) -> float | None:
        """Return the last matching time in the interval (after_s, until_s], in Unix seconds, or None."""
        until = datetime.fromtimestamp(until_s, zone)
        # During a repeated hour, later wall-clock times have already occurred once.
        repeated_s = until.timestamp() - until.replace(fold=0).timestamp()
        start = until.replace(tzinfo=None) + timedelta(seconds=repeated_s + 1)
        for wall in CronSim(self.expression, start, reverse=True):
            moment = wall.replace(tzinfo=zone).timestamp()
            if after_s < moment <= until_s:
                return moment
            # An earlier wall-clock time is a later moment if the clock skipped it, so search past a recent change.
            if moment <= after_s and zone.utcoffset(wall) == zone.utcoffset(wall - timedelta(days=1)):
                break
        return None


def parse_cron(text: str) -> Cron:
    """Parse a cron expression.

    Raises:
        ConfigError: The expression is invalid. The message names the field and its allowed values.
    """
    words = text.lower().split()
    if text.strip().startswith("@"):
        raise ConfigError(f"cron {text!r}: names such as @daily are not supported; write five fields, `0 0 * * *`")
    if len(words) != len(FIELDS):
        raise ConfigError(f"cron {text!r}: {len(words)} fields, expected 5: {', '.join(FIELDS)}")
    words[4] = _UNTIL_SUNDAY.sub(r"\1-7", words[4])
    for index, (name, allowed) in enumerate(FIELDS.items()):
        alone = [word if position == index else "*" for position, word in enumerate(words)]
        if _EXTENSION.search(words[index]) or not _is_valid(alone):
            raise ConfigError(
                f"cron {text!r}: invalid {name} {text.split()[index]!r}; use * or {allowed}, "
                "an ascending range (1-5), a step (*/15) or a list (1,3)"
            )
    if not _is_valid(words):
        raise ConfigError(f"cron {text!r}: no year has such a day")
    return Cron(" ".join(words))


def _is_valid(words: list[str]) -> bool:
    try:
        CronSim(" ".join(words), datetime.min)
    except CronSimError:
        return False
    return True
