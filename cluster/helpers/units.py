"""The units of settings. A setting is a plain number in the unit that its name gives, or text such as `64MiB`."""

import re
from typing import Final, NamedTuple

from cluster.helpers.duration import DURATION, seconds_of

_DURATIONS: Final = ("30s", "2h", "10ms")


class Unit(NamedTuple):
    name: str
    """What a plain number counts."""
    form: str
    """What to call text with a unit."""
    pattern: str
    examples: tuple[str, ...]
    """Example values for error messages, which show the first that is within the setting's range."""
    per_second: float = 0.0

    def read(self, text: str) -> int | float | None:
        """Return the text's amount in this unit, as an int if it is whole, or None if the text has another form."""
        if len(text) > 100 or not (found := re.fullmatch(self.pattern, text.strip(), re.ASCII)):
            return None
        if self is BYTES:
            factor: int = (1024 if found[3] else 1000) ** " KMGT".index((found[2] or " ").upper())
            return round(float(found[1]) * factor)
        if self is FRACTION:
            return float(f"{found[1]}e-2")  # 99.9 / 100 would differ from 0.999
        amount = round(seconds_of(text, "") * self.per_second, 6 if self is MILLISECONDS else 9)
        return int(amount) if amount.is_integer() else amount


BYTES: Final = Unit("bytes", "a size", r"(\d+(?:\.\d+)?)\s*(?:([kKMGT])(i?))?B?", ("64MiB", "4KiB", "100B"))
FRACTION: Final = Unit("", "a percentage", r"(\d+(?:\.\d+)?)\s*%", ("60%",))
SECONDS: Final = Unit("seconds", "a duration", DURATION, _DURATIONS, 1)
MILLISECONDS: Final = Unit("milliseconds", "a duration", DURATION, ("100ms", *_DURATIONS), 1000)
_BY_WORD: Final = {
    "bytes": BYTES,
    "ms": MILLISECONDS,
    "minutes": Unit("minutes", "a duration", DURATION, _DURATIONS[1:], 1 / 60),
    **dict.fromkeys(("s", "horizon", "age", "grace", "expires", "time"), SECONDS),
}


def ambiguity_of(name: str, value: object) -> str | None:
    """Return the error for a retention such as `6m`. That is six minutes, so a user who means months loses data."""
    if name == "retention_age_s" and (found := re.fullmatch(r"(\d{1,9})\s*m", str(value).strip(), re.ASCII)):
        return f"write {30 * int(found[1])}d for months, or {60 * int(found[1])}s for minutes"
    return None


def unit_of(name: str, *, is_fraction: bool = False) -> Unit | None:
    """Return the unit of the numeric setting with this name. `is_fraction` says that its upper bound is 1."""
    words = reversed(name.removesuffix("_per_s").split("_"))  # a rate is not a duration
    return next((_BY_WORD[word] for word in words if word in _BY_WORD), FRACTION if is_fraction else None)
