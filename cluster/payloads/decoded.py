"""What the payload decoders return, and the limits that they share.

A decoder returns a *document*: a scalar, a list or a dict as in JSON, or a `DecodedReadings` for the formats that carry
a sequence of readings.
"""

import math
from collections import defaultdict
from typing import Any, Final, NamedTuple

from cluster.language import cut_lists

Value = bool | int | float | str | None
Pairs = list[tuple[str, Any]]

BROKEN: Final = math.nan
"""The placeholder for a malformed value. NaN never becomes an attribute, so the value is skipped and counted."""

CUT: Final = cut_lists.CUT

READINGS_MAX: Final = 5000
"""Maximum number of readings that one message is split into.

They arrive at once, so they must fit into a default frame and subscriber's queue, of 8,192 each, beside other traffic.
"""
READINGS_BYTES: Final = 4 << 20
"""Maximum size of the attributes of one message's readings. Each repeats the topic and the envelope."""
DECODED_BYTES: Final = 256 * 1024
"""Maximum size of a payload that is decoded, except for valid JSON and Sparkplug B."""
VALUES_MAX: Final = 10_000
"""Maximum number of values in a batch. Each takes a few microseconds, during which other clients wait."""
_LABEL_BYTES: Final = 32  # what repeating a label costs beside its characters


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


def check_readings(count: int, size_bytes: int = 0) -> None:
    if count > READINGS_MAX:
        raise TooLargeError(f"has more than {READINGS_MAX:,} readings")
    if size_bytes > READINGS_BYTES:
        raise TooLargeError(f"has readings whose attributes take more than {READINGS_BYTES >> 20} MiB")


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
    labels: tuple[tuple[str, Any], ...] = ()
    """Names and values that describe the reading. A measured value with the same name takes precedence."""
    is_live: bool = True
    """False for a reading that the device has marked as history."""

    def attributes(self) -> dict[str, Any]:
        found = dict(self.values + self.source)
        for name, value in self.labels:
            found.setdefault(name, value)
        if self.time_s is not None:
            found["time"] = self.time_s
        return found


class DecodedReadings(NamedTuple):
    """The readings of one payload, in payload order."""

    readings: list[Measured]
    skipped: int = 0
    """The number of lines or values that could not be decoded."""
    copies: frozenset[tuple[str, str]] = frozenset()
    """Pairs of names that the format gives to one value."""
    left_out: tuple[tuple[str, str], ...] = ()
    """The values that the decoder skipped, as pairs of a name and a reason. They are reported as "NAME is REASON"."""
    broken: int = 0
    """How many of `skipped` are whole lines, each of which may be the reading of another source."""
    events: frozenset[str] = frozenset()
    """The names of the values that the payload dates individually, and which are therefore no labels."""

    def labelled(self) -> list[dict[str, Any]]:
        """Return the attributes of each reading, with the labels of its source. Raises TooLargeError.

        A label is a name for which a source states only one text in the whole payload, such as a customer or a room.
        A number is not repeated, because that would invent a measurement.
        """
        found = [one.attributes() for one in self.readings]
        by_source: defaultdict[frozenset[tuple[str, Any]], list[int]] = defaultdict(list)
        for at, one in enumerate(self.readings):
            by_source[frozenset(one.source)].append(at)
        size_bytes = 0
        for indexes in (one for one in by_source.values() if len(one) > 1):
            labels = self._labels_of([self.readings[at] for at in indexes])
            size_bytes += len(indexes) * sum(_LABEL_BYTES + len(name) + len(text) for name, text in labels.items())
            check_readings(0, size_bytes)
            for at in indexes if labels else ():
                found[at] |= {name: text for name, text in labels.items() if name not in found[at]}
        return found

    def _labels_of(self, readings: list[Measured]) -> dict[str, str]:
        texts: dict[str, str] = {}
        varying = set(self.events)
        for one in readings:
            for name, value in one.values:
                if type(value) is not str or not one.is_live or texts.setdefault(name, value) != value:
                    varying.add(name)
        return {name: text for name, text in texts.items() if name not in varying and not name.endswith(".unit")}

    def separate(self) -> list[dict[str, Any]]:
        """Like `labelled`, but a time that is relative to the present becomes `time_offset`. Raises TooLargeError."""
        return [
            values | {"time_offset": one.offset_s} if one.offset_s else values
            for one, values in zip(self.readings, self.labelled(), strict=True)
        ]

    def newest(self) -> dict[str, Any]:
        """Return the newest value of each attribute in the batch.

        A reading without a time counts as current. Of readings with equal times, the later in the payload wins.
        Readings whose source contradicts that of the newest reading are ignored, so that one station's value is never
        combined with another station's name. History gives no values, but only its source and labels.
        """
        if len(self.readings) == 1 and self.readings[0].is_live:
            return self.separate()[0] if self.readings[0].offset_s else self.readings[0].attributes()
        live = [one for one in self.readings if one.is_live] or [one._replace(values=[]) for one in self.readings]
        ordered = sorted(live, key=lambda one: (one.time_s is None, one.time_s or one.offset_s))
        source: dict[str, Any] = {}
        found: dict[str, Any] = {}
        for reading in reversed(ordered):
            if all(source.get(name, value) == value for name, value in reading.source):
                source.update(reading.source)
                for name, value in reading.attributes().items():
                    found.setdefault(name, value)
        return found
