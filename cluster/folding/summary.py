"""Encodes a *summary*: the partial aggregates that a gateway sends in place of one key's readings in one period.

A summary is a publication with those attributes of its newest reading that the report's filter and rule use, so
permissions, matching and keys apply to it as to that reading. The aggregates are JSON in one more attribute.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any

import msgspec

from cluster.folding.windows import Endpoints, Tally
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
        return msgspec.json.encode(self).decode()


_decode = msgspec.json.Decoder(Summary).decode


def summary_in(attributes: Mapping[str, Any]) -> Summary | None:
    """Return a publication's summary, or None unless it has a well-formed one."""
    text = attributes.get(SUMMARY)
    if type(text) is not str:
        return None
    try:
        summary = _decode(text)
        msgspec.msgpack.encode(summary)  # JSON has integers that the rule could not store
    except (msgspec.DecodeError, OverflowError, RecursionError):
        return None
    return summary if all(_is_possible(one, summary.readings) for one in summary.pane) else None


def _is_possible(partial: Tally | Endpoints, readings: int) -> bool:
    if isinstance(partial, Tally):
        return 0 <= partial.count <= readings
    return (partial.first is None) == (partial.last is None) and -SPAN_MAX_US < partial.first_us <= partial.last_us <= 0
