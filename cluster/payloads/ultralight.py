"""Decodes measures in FIWARE's Ultralight 2.0: `t|20.5|h|40`.

`#` separates groups of measures, and a group may start with a timestamp: `2026-03-01T10:00:00Z|t|20.5#t|21`. The
protocol has no types, so values that are clearly numbers become numbers.
"""

import re

from cluster.helpers.timestamps import seconds_at
from cluster.payloads.decoded import BROKEN, DecodedReadings, Measured, check_count
from cluster.payloads.text import number_if_obvious

_START = re.compile(r"(?:(?:\d{4}-[^|]+)?\|)?[A-Za-z_][\w.:-]*\|[^|#]*(?:$|[|#](?:$|[\w|]))")


def looks_like_measures(text: str) -> bool:
    """Return whether the text starts with a name and a value, after an optional timestamp."""
    return "|" in text and _START.match(text, 0, 4096) is not None


def decode_measures(text: str) -> DecodedReadings:
    """Decode each group of measures into a reading. Raises TooLargeError."""
    check_count(text.count("|") // 2 + text.count("#"))
    readings, skipped = [], 0
    for group in filter(None, text.split("#")):
        fields = [field.strip() for field in group.split("|")]
        has_time = not fields[0] or (fields[0][0].isdecimal() and len(fields) % 2 == 1)
        time_s = seconds_at(fields.pop(0)) if has_time else None
        skipped += len(fields) % 2 == 1 and bool(fields[-1])  # a last name without a value
        pairs = zip(fields[::2], fields[1::2], strict=False)
        if values := [(name, _value(value)) for name, value in pairs]:
            readings.append(Measured(values, [], time_s))
    return DecodedReadings(readings, skipped)


def _value(text: str) -> object:
    return BROKEN if text.lower() in ("", "nan") else number_if_obvious(text)
