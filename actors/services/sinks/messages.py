"""Converts a notification to what sinks send: its id, its values, and text from a template.

A notification with a `number` is a rule's result. For a plain publication, that field is 0.
"""

import contextlib
import re
from collections.abc import Callable, Container, Mapping
from datetime import UTC, datetime, tzinfo
from functools import lru_cache
from hashlib import blake2b
from typing import Any

import msgspec

from actors.services.sinks.alarms import condition_of, effect_of
from cluster.client import Notification
from cluster.helpers.timestamps import iso_text
from cluster.payloads.reading_time import reading_time_s
from cluster.wire.results import (
    ALARM_RESULTS,
    NOTE_ATTRIBUTE,
    PER_ATTRIBUTE,
    SCOPE_ATTRIBUTE,
    SEVERITY_ATTRIBUTE,
    key_text,
    per_text,
)

TEXT_BYTES = 4000
"""Longer messages are truncated, because chat services refuse them or turn them into attachments."""
MISSING = "?"
"""The placeholder for a value that the notification does not have."""
TEST_PUBLISHER = "kittiwake-sink-test"

NOTICES = {
    "restarted": "the rule has restarted without its state",
    "ended": "the rule has ended",
    "full": "the rule has reached a limit",
    "forgotten": "the state of an idle key was deleted",
    "retired": "the device is no longer watched",
}
"""The texts of the results that concern a rule itself. They have none of the values that a template expects."""

TimeOf = Callable[[Notification], float]

_PLACEHOLDER = re.compile(r"\{\{|\}\}|\{([^{}]+)\}")  # a doubled brace, which stands for a single one, or {NAME}


def message_id(sink: str, notification: Notification) -> str:
    """Return an id that is the same for every attempt to deliver a notification, also as a resent dead letter."""
    one = notification
    identity = (sink, one.publisher, one.instance, one.sequence, one.number, one.what, one.per, one.number and one.at)
    return "msg_" + blake2b(msgspec.msgpack.encode(identity), digest_size=16).hexdigest()


def values_of(notification: Notification) -> Mapping[str, Any]:
    """Return the attributes, and for a rule's result also `what`, `at`, `key` and `since`, as a condition has."""
    attributes = notification.attributes
    if not notification.number:
        return attributes
    per = notification.per
    facts = {
        "what": notification.what,
        "at": notification.at,
        "key": key_text(per) if isinstance(per, tuple) else per,
        "since": notification.since,
        "rank": notification.rank,
    }
    own = {name: value for name, value in attributes.items() if name != SCOPE_ATTRIBUTE}
    if notification.what in ALARM_RESULTS and not condition_of(notification):
        # The sink's own rule repeats the whole reading, and writes a note only into `retired`.
        is_readings = {SEVERITY_ATTRIBUTE: True, "key": per is None, NOTE_ATTRIBUTE: notification.what != "retired"}
        own = renamed(own, [name for name in is_readings if is_readings[name]])
    return own | {name: value for name, value in facts.items() if value is not None}


def renamed(attributes: Mapping[str, Any], names: Container[str]) -> dict[str, Any]:
    """Prefix these names, so that a reading's attributes do not pass for the fields of a result."""
    return {f"reading.{name}" if name in names else name: value for name, value in attributes.items()}


def time_of(notification: Notification) -> float:
    """Return when a reading was taken, or when a rule's event occurred, in Unix seconds."""
    return notification.at if notification.number else reading_time_s(notification.attributes, notification.time)


@lru_cache(maxsize=64)  # the publications of one batch share their time
def iso_time(unix_s: float, precision: str = "seconds") -> str:
    """Format a time in ISO 8601. A device's clock can be beyond the calendar, which must not stop a sink."""
    try:
        return iso_text(round(unix_s * 1e6), precision)
    except ValueError, OverflowError:
        return f"invalid time {unix_s:g}"


def _local_time(unix_s: float, zone: tzinfo) -> str:
    if zone is not UTC:
        with contextlib.suppress(ValueError, OverflowError, OSError):
            return f"{datetime.fromtimestamp(unix_s, zone):%Y-%m-%d %H:%M:%S %Z}"
    return iso_time(unix_s)


def is_test(notification: Notification) -> bool:
    """Return whether this is from `sink test`. A device can take that client id, but arrives by a subscription."""
    return notification.publisher == TEST_PUBLISHER and not notification.subscription_ids


def has_fixed_text(notification: Notification) -> bool:
    """Return whether the sink's templates do not apply to a notification."""
    if notification.what in NOTICES or is_bare_test(notification):
        return True
    return effect_of(notification).step == "change"


def _note_of(result: Notification) -> object:
    is_brokers = result.what == "retired" or condition_of(result)
    return result.attributes.get(NOTE_ATTRIBUTE) if is_brokers and effect_of(result).step != "start" else None


def is_bare_test(notification: Notification) -> bool:
    """Return whether this is a test without a reading, and thus without the values that a template expects."""
    return is_test(notification) and notification.attributes.keys() == {"test"}


def render(
    template: str | None,
    sink: str,
    notification: Notification,
    escape: Callable[[str], str] = str,
    zone: tzinfo = UTC,
    time_of: TimeOf = time_of,
    about: Container[str] = (),
) -> str:
    """Replace each `{NAME}` in a template by its escaped value, in one pass. None lists all values.

    Args:
        about: The attributes that the alarms of the sink's own rule are about (`subject_of`).
    """
    values = dict(values_of(notification))
    if notification.number:
        values |= {
            name: _local_time(at, zone) for name, at in (("at", notification.at), ("since", notification.since)) if at
        }
    if template is None:
        text = f"{sink}: " + escape(", ".join(f"{name} = {_as_text(value)}" for name, value in values.items()))
    else:
        time_text = _local_time(time_of(notification), zone)
        origin = {"sink": sink, "publisher": notification.publisher}
        if notification.what in ALARM_RESULTS:  # an alarm repeats its reading, which must not claim another origin
            for name in origin.keys() & values.keys():
                if name not in about and not _is_in_conditions_key(name, notification):
                    del values[name]
        values = {"time": time_text} | origin | values
        text = _PLACEHOLDER.sub(
            lambda found: escape(_as_text(values.get(found[1]))) if found[1] else found[0][0], template
        )
    return _truncated(text)


def _is_in_conditions_key(name: str, result: Notification) -> bool:
    """Return whether a condition groups by this attribute. Only the encoded result lists these attributes."""
    listed = msgspec.msgpack.decode(result._payload).get(PER_ATTRIBUTE) if condition_of(result) else None
    return isinstance(listed, str) and per_text(name) in listed


def message_text(
    template: str | None,
    sink: str,
    notification: Notification,
    escape: Callable[[str], str] = str,
    zone: tzinfo = UTC,
    time_of: TimeOf = time_of,
    about: Container[str] = (),
) -> str:
    """Like `render`, for a text that people read: a notice has its own text, and an alarm's forced end says why."""
    if is_bare_test(notification):
        return f"This is a test of the Kittiwake sink {escape(sink)}."
    if not notification.number:
        return render(template, sink, notification, escape, zone, time_of, about)
    values = values_of(notification)
    note = _note_of(notification)
    if not has_fixed_text(notification):
        text = render(template, sink, notification, escape, zone, time_of, about)
        return text if note is None or template is None else _truncated(f"{text} ({escape(str(note))})")
    name = condition_of(notification) or sink
    subject = ", ".join(str(one) for one in (name, values.get("key")) if one is not None)
    if effect_of(notification).step == "change":  # a template would read like an all-clear
        former = values.get(SEVERITY_ATTRIBUTE, "warning")
        return _truncated(escape(f"{subject}: the alarm continues, but its severity has changed from {former}"))
    if note and notification.what == "retired":  # an edit has ended a silence, and the device may still be watched
        return _truncated(escape(f"{subject}: the alarm has ended ({note})"))
    reason = note or (values.get("reason") if notification.what in ("ended", "full") else None)
    return _truncated(escape(f"{subject}: {NOTICES[notification.what]}" + (f" ({reason})" if reason else "")))


def _truncated(text: str) -> str:
    encoded = text.encode()
    return text if len(encoded) <= TEXT_BYTES else encoded[: TEXT_BYTES - 3].decode(errors="ignore") + "..."


def _as_text(value: object) -> str:
    return MISSING if value is None else str(value).lower() if isinstance(value, bool) else str(value)
