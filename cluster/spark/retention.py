"""Rewrites a Delta table's retention properties into the one form that the deltalake package reads correctly.

Spark also accepts `90 days`, `INTERVAL 90 DAYS` and `interval 1 day 12 hours`. deltalake silently uses its default for
the first two, and one day for the third, so it would delete files and versions that the table's owner wants to keep.
"""

import math
import re
from collections.abc import Mapping

from cluster.errors import SparkError

RETENTIONS = ("delta.deletedFileRetentionDuration", "delta.logRetentionDuration")

_UNIT_S = {"nanosecond": 1e-9, "microsecond": 1e-6, "millisecond": 1e-3, "second": 1, "minute": 60, "hour": 3600}
_UNIT_S |= {"day": 86_400, "week": 7 * 86_400}
_UNDERSTOOD = re.compile(rf"interval [0-9]{{1,18}} ({'|'.join(_UNIT_S)})s?")
_LONGEST_S = _UNIT_S | {"month": 31 * 86_400, "year": 366 * 86_400}
_TERM = rf"\s*\+?([0-9]{{1,18}}(?:\.[0-9]*)?)\s+({'|'.join(_LONGEST_S)})s?"


def corrected_retentions(table: str, properties: Mapping[str, str]) -> dict[str, str]:
    """Return a new value for each retention that deltalake would misread. Raises SparkError if one is no duration."""
    corrected = {}
    for name, value in properties.items():
        if name in RETENTIONS and not _UNDERSTOOD.fullmatch(value):
            terms = value.strip().lower().removeprefix("interval")
            if not re.fullmatch(f"(?:{_TERM})+", terms):
                raise SparkError(f"table {table}: {name} is {value!r}; set it to a duration such as 'interval 7 days'")
            seconds = sum(float(number) * _LONGEST_S[unit] for number, unit in re.findall(_TERM, terms))
            corrected[name] = f"interval {math.ceil(seconds)} seconds"
    return corrected
