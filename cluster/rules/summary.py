"""Encodes a *summary*: the partial aggregates that a gateway sends in place of one key's readings in one period.

A summary is a publication with those attributes of its newest reading that the report's filter and rule use, so
permissions, matching and keys apply to it as to that reading. The aggregates are JSON in one more attribute.

A reading may have an attribute of the same name, so only the Publish frame makes a publication a summary. Rules do not
see frames. For its report, the JSON is therefore *unpacked* into an array, which no client can publish.
"""

from collections.abc import Mapping
from typing import Annotated, Any

import msgspec

from cluster.rules.windows import Endpoints, Tally
from cluster.wire.reserved import SUMMARY

READINGS_MAX, SPAN_MAX_US = 1 << 32, 1 << 56

Pane = list[Tally | Endpoints]


class Summary(msgspec.Struct, array_like=True):
    report: str
    """The `PlacedReport.id` of the only condition that may use it."""
    readings: Annotated[int, msgspec.Meta(ge=1, le=READINGS_MAX)]
    pane: Pane
    """The partial aggregates. In a publication, their times are relative to that of the newest reading."""

    def shift(self, by_us: int) -> None:
        for partial in self.pane:
            if isinstance(partial, Endpoints) and partial.first is not None:
                partial.first_us += by_us
                partial.last_us += by_us

    @property
    def text(self) -> str:
        for partial in self.pane:
            if isinstance(partial, Endpoints) and partial.counter is not None:
                # Gateways can be upgraded before their cluster. One of 0.26 reads only this field, not `counter`.
                partial.increase = partial.counter.whole_increase()
        return msgspec.json.encode(self).decode()


_decode = msgspec.json.Decoder(Summary).decode
_attributes = msgspec.msgpack.Decoder(dict[str, Any]).decode


def unpack(publication: bytes) -> tuple[str, bytes] | None:
    """Return a summary's report and the publication as that report takes it, or None if it is malformed."""
    try:
        attributes = _attributes(publication)
        summary = attributes[SUMMARY] = _decode(attributes.get(SUMMARY, ""))
        unpacked = msgspec.msgpack.encode(attributes)  # this fails for integers that the rule could not store
    except msgspec.DecodeError, ValueError, TypeError, OverflowError, RecursionError:
        return None
    return (summary.report, unpacked) if all(_is_possible(one, summary.readings) for one in summary.pane) else None


def summary_in(attributes: Mapping[str, Any]) -> Summary | None:
    """Return the summary in an unpacked publication, or None for a reading."""
    value = attributes.get(SUMMARY)
    return msgspec.convert(value, Summary) if type(value) is list else None


def _is_possible(partial: Tally | Endpoints, readings: int) -> bool:
    if isinstance(partial, Tally):
        return 0 <= partial.count <= readings
    return (partial.first is None) == (partial.last is None) and -SPAN_MAX_US < partial.first_us <= partial.last_us <= 0
