"""Converts a notification to what sinks send: its id, its values, and text from a template.

A notification with a `number` is a rule's result. For a plain publication, that field is 0.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Mapping
from datetime import UTC, datetime, tzinfo
from functools import lru_cache
from hashlib import blake2b
from typing import Any

import msgspec

from cluster.client import Notification
from cluster.helpers.timestamps import iso_text
from cluster.payloads.reading_time import reading_time_s
from cluster.wire.results import NAME_ATTRIBUTE, NOTE_ATTRIBUTE, SCOPE_ATTRIBUTE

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
        "key": ", ".join(map(str, per)) if isinstance(per, tuple) else per,
        "since": notification.since,
        "rank": notification.rank,
    }
    own = {name: value for name, value in attributes.items() if name != SCOPE_ATTRIBUTE}
    return own | {name: value for name, value in facts.items() if value is not None}


def time_of(notification: Notification) -> float:
    """Return when a reading was taken, or when a rule's event occurred, in Unix seconds."""
    return notification.at if notification.number else reading_time_s(notification.attributes, notification.time)


@lru_cache(maxsize=64)  # the publications of one batch share their time
def iso_time(unix_s: float, precision: str = "seconds") -> str:
    """Format a time in ISO 8601. A device's clock can be beyond the calendar, which must not stop a sink."""
    try:
        return iso_text(round(unix_s * 1e6), precision)
    except (ValueError, OverflowError):
        return f"invalid time {unix_s:g}"


def _local_time(unix_s: float, zone: tzinfo) -> str:
    if zone is not UTC:
        with contextlib.suppress(ValueError, OverflowError, OSError):
            return f"{datetime.fromtimestamp(unix_s, zone):%Y-%m-%d %H:%M:%S %Z}"
    return iso_time(unix_s)


def is_bare_test(notification: Notification) -> bool:
    """Return whether this is a test without a reading, and thus without the values that a template expects."""
    return notification.publisher == TEST_PUBLISHER and notification.attributes.keys() == {"test"}


def render(
    template: str | None,
    sink: str,
    notification: Notification,
    escape: Callable[[str], str] = str,
    zone: tzinfo = UTC,
    time_of: TimeOf = time_of,
) -> str:
    """Replace each `{NAME}` in a template by its escaped value, in one pass. None lists all values."""
    values = dict(values_of(notification))
    if notification.number:
        values |= {
            name: _local_time(at, zone) for name, at in (("at", notification.at), ("since", notification.since)) if at
        }
    if template is None:
        text = f"{sink}: " + escape(", ".join(f"{name} = {_as_text(value)}" for name, value in values.items()))
    else:
        time_text = _local_time(time_of(notification), zone)
        values = {"sink": sink, "publisher": notification.publisher, "time": time_text} | values
        text = _PLACEHOLDER.sub(
            lambda found: escape(_as_text(values.get(found[1]))) if found[1] else found[0][0], template
        )
    return _truncated(text)


def message_text(
    template: str | None,
    sink: str,
    notification: Notification,
    escape: Callable[[str], str] = str,
    zone: tzinfo = UTC,
    time_of: TimeOf = time_of,
) -> str:
    """Like `render`, for a text that people read: a notice has its own text, and an alarm's forced end says why."""
    if is_bare_test(notification):
        return f"This is a test of the Kittiwake sink {escape(sink)}."
    if not notification.number:
        return render(template, sink, notification, escape, zone, time_of)
    values = values_of(notification)
    note = values.get(NOTE_ATTRIBUTE)
    if notification.what not in NOTICES:
        text = render(template, sink, notification, escape, zone, time_of)
        return text if note is None or template is None else _truncated(f"{text} ({escape(str(note))})")
    subject = ", ".join(str(one) for one in (values.get(NAME_ATTRIBUTE, sink), values.get("key")) if one is not None)
    if note and notification.what == "retired":  # an edit has ended a silence, and the device may still be watched
        return _truncated(escape(f"{subject}: the alarm has ended ({note})"))
    reason = note or (values.get("reason") if notification.what in ("ended", "full") else None)
    return _truncated(escape(f"{subject}: {NOTICES[notification.what]}" + (f" ({reason})" if reason else "")))


def _truncated(text: str) -> str:
    encoded = text.encode()
    return text if len(encoded) <= TEXT_BYTES else encoded[: TEXT_BYTES - 3].decode(errors="ignore") + "..."


def _as_text(value: object) -> str:
    return MISSING if value is None else str(value).lower() if isinstance(value, bool) else str(value)
