"""Identifies alarms, for the console, the commands, sinks and phones alike.

An *alarm* is a condition, a key and a kind. Its start and its end have these in common. An *occurrence* is one period
in which the alarm is active. A key is compared with its types, as the rule compares it: the printed attribute `key` is
the same for 55 and "55", and for ("a, b", "c") and ("a", "b, c").
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from cluster.conditions.definition import digest
from cluster.wire.results import SEVERITIES

STARTS: Final = {"entered": "when", "silent": "silent"}
ENDS: Final = {"left": "when", "back": "silent"}
"""The kind of alarm that each type of result starts or ends."""
KEY_CHARACTERS: Final = 256
"""How much of an alarm's key is stored in the records about it."""


class AlarmId(NamedTuple):
    condition: str
    key: str  # from `typed_key`
    kind: str  # "when" or "silent"


Occurrence = tuple[AlarmId, float]
"""An alarm and its `since`, which stays the same if an edit publishes the start again."""


def typed_key(per: object) -> str:
    """Return a short text that differs for any two keys that a rule distinguishes, given `Notification.per`."""
    text = repr(per)
    return text if len(text) <= KEY_CHARACTERS else f"#{digest(text.encode())}"


def alarm_kind(what: str, attributes: Mapping[str, Any]) -> str:
    """Return the kind of alarm that a result starts or ends, or ""."""
    if what in ("retired", "full"):  # the `state` of these notices names the start that they cancel
        return STARTS.get(attributes.get("state", ""), "")
    return STARTS.get(what) or ENDS.get(what, "")


def severity_rank(severity: object) -> int:
    """Return a severity's position in SEVERITIES. An alarm without a severity counts as a warning."""
    return SEVERITIES.index(severity if severity in SEVERITIES else "warning")
