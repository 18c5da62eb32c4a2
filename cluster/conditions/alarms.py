"""Identifies alarms, for the console, the commands, sinks and phones alike.

An *alarm* is a condition, a key and a kind. Its start and its end have these in common. An *occurrence* is one period
in which the alarm is active. A key is compared with its types, as the rule compares it: the printed attribute `key` is
the same for 55 and "55", and for ("a, b", "c") and ("a", "b, c").
"""

from collections.abc import Mapping
from typing import Any, Final, Literal, NamedTuple

from cluster.conditions.definition import digest
from cluster.wire.results import NOTE_ATTRIBUTE, SEVERITIES, SEVERITY_NOTE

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


class AlarmEffect(NamedTuple):
    step: Literal["start", "end", "cancel", "change", ""] = ""
    """A "cancel" is a notice that the alarm's state is gone. At a "change" of severity, the alarm continues."""
    kind: str = ""  # as in `AlarmId`
    is_restated: bool = False  # whether this is the start that follows a "change"


NO_EFFECT: Final = AlarmEffect()
_EFFECTS: Final = {what: AlarmEffect("start", kind) for what, kind in STARTS.items()}
_EFFECTS.update((what, AlarmEffect("end", kind)) for what, kind in ENDS.items())


def alarm_effect(what: str, attributes: Mapping[str, Any] | None = None) -> AlarmEffect:
    """Return whether a result starts an alarm, ends it, or changes its severity (sent as an end and a start).

    Args:
        attributes: The result's, if the broker has written its note. Without them, no change or cancel is detected.
    """
    effect = _EFFECTS.get(what, NO_EFFECT)
    if attributes and what in ("retired", "full") and (kind := STARTS.get(attributes.get("state", ""))):
        effect = AlarmEffect("cancel", kind)
    if attributes and effect.step and attributes.get(NOTE_ATTRIBUTE) == SEVERITY_NOTE:
        return effect._replace(is_restated=True) if effect.step == "start" else effect._replace(step="change")
    return effect


def severity_rank(severity: object) -> int:
    """Return a severity's position in SEVERITIES. An alarm without a severity counts as a warning."""
    return SEVERITIES.index(severity if severity in SEVERITIES else "warning")
