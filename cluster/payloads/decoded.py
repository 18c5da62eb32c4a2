"""What the payload decoders return, and the limits that they share.

A decoder returns a *document*: a scalar, a list or a dict as in JSON, or a `Batch` for the formats that carry a
sequence of readings.
"""

from __future__ import annotations

import math
from typing import Any, Final, NamedTuple

Value = bool | int | float | str | None
Pairs = list[tuple[str, Any]]

BROKEN: Final = math.nan
"""The placeholder for a malformed value in a payload.

NaN never becomes an attribute, so the value is skipped and counted.
"""

DECODED_BYTES: Final = 256 * 1024
"""Maximum size of a payload that is decoded, except for valid JSON and Sparkplug B."""
VALUES_MAX: Final = 10_000
"""Maximum number of values in a batch. Each takes a few microseconds, during which other clients wait."""


class UndecodableError(ValueError):
    """A payload is not in the expected format. The message completes the sentence "The payload ..."."""


class TooLargeError(UndecodableError):
    """A payload exceeds a decoding limit, so its content is unknown."""


def check_size(payload: bytes, limit_bytes: int = DECODED_BYTES) -> None:
    if len(payload) > limit_bytes:
        raise TooLargeError(f"is larger than {limit_bytes // 1024} KiB, the limit for its format")


def check_count(values: int, limit: int = VALUES_MAX) -> None:
    if values > limit:
        raise TooLargeError(f"has more than {limit:,} values")


class Measured(NamedTuple):
    """One reading in a batch: the values that one source measured at one time."""

    values: Pairs
    """Names and values in payload order. A name may repeat."""
    source: Pairs
    """The names and values that identify the source, such as the tags of an InfluxDB line."""
    time_s: float | None = None
    """The Unix time, if the payload has one."""
    offset_s: float = 0.0
    """The reading's time relative to now, used to order readings that have no absolute time."""

    def attributes(self) -> dict[str, Any]:
        found = dict(self.values + self.source)
        if self.time_s is not None:
            found["time"] = self.time_s
        return found


class Batch(NamedTuple):
    """The readings of one payload, in payload order."""

    readings: list[Measured]
    skipped: int = 0
    """The number of lines or values that could not be decoded."""

    def newest(self) -> dict[str, Any]:
        """Return the newest value of each attribute in the batch.

        A reading without a time counts as current. Of readings with equal times, the later in the payload wins.
        Readings whose source contradicts that of the newest reading are ignored, so that one station's value is never
        combined with another station's name.
        """
        ordered = sorted(self.readings, key=lambda one: (one.time_s is None, one.time_s or one.offset_s))
        source: dict[str, Any] = {}
        found: dict[str, Any] = {}
        for reading in reversed(ordered):
            if all(source.get(name, value) == value for name, value in reading.source):
                source.update(reading.source)
                for name, value in reading.attributes().items():
                    found.setdefault(name, value)
        return found
