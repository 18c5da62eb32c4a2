"""Decides what a stored row whose payload is missing means to a subscription with `since`.

Such a row is from a message that was stored without `output.payloads`, and has only its attributes. It is a gap for a
reader that hands out payloads, and as good as any other row for a reader that does not.
"""

from collections.abc import Mapping, Sequence
from enum import Enum, auto

import numpy as np

from cluster.config.sinks import Sink
from cluster.connection_point.queue.chunk import Chunk
from cluster.connection_point.state.replay import Replay
from cluster.messages.events import PastRead
from cluster.rules.kinds import passes_readings
from cluster.rules.parsed import ParsedRule
from cluster.users.names import configured_sink, is_http_client, service_of
from cluster.wire import columns
from cluster.wire.sequences import Watermarks


class PayloadNeed(Enum):
    NONE = auto()
    """The reader uses only attributes, so the row is delivered, and is no gap."""
    WANTED = auto()
    """The row's attributes are delivered without a payload. That is reported as a gap, but ends no subscription."""
    REQUIRED = auto()
    """The row is a gap, and is never delivered, because the reader would have to make up a payload."""


def payload_need(client_id: str, rule: ParsedRule | None, sinks: Mapping[str, Sink], *, is_mqtt: bool) -> PayloadNeed:
    """Return how a subscription depends on the payloads of its rows."""
    if rule is not None and not passes_readings(rule):
        return PayloadNeed.NONE
    if is_mqtt:
        return PayloadNeed.REQUIRED
    sink = configured_sink(client_id, sinks)
    if sink is not None and sink.sends_payload:
        # A Kafka record has a single value, so the attributes would take the payload's place.
        return PayloadNeed.WANTED if sink.kafka is None else PayloadNeed.REQUIRED
    if service_of(client_id) in ("condition", "sink", "cluster") or is_http_client(client_id):
        return PayloadNeed.NONE
    return PayloadNeed.WANTED


def usable_rows(replay: Replay, read: PastRead, need: PayloadNeed) -> tuple[list[Chunk], int]:
    """Return the rows that the subscriber can be given, and the time of the newest that lacks a payload for it."""
    number = columns.pack(columns.UINT32, [replay.number])
    batches = []
    for runs, run, sequence, lengths, payload in read.batches:
        count = len(run) // 4  # the columns hold uint32, and each row has exactly one match
        batches.append(Chunk(runs, run, sequence, lengths, b"\1\0\0\0" * count, number * count, payload))
    if need is PayloadNeed.NONE:
        return batches, 0
    lacking = list(zip(batches, read.without_payload, strict=True))
    if need is PayloadNeed.REQUIRED:
        batches = [_without_rows(rows, places) for rows, places in lacking if len(places) < len(rows)]
    return batches, max(_newest_undelivered_us(rows, places, replay.marks) for rows, places in lacking)


def _newest_undelivered_us(rows: Chunk, places: Sequence[int], delivered: Watermarks) -> int:
    """Return when the newest of these rows was accepted, or 0 if all were delivered live, with their payloads."""
    runs, sequences = columns.unpack(columns.UINT32, rows.run), columns.unpack(columns.UINT64, rows.sequence)
    newest_us = 0
    for place in places:
        publisher, instance, accepted_us = rows.runs[runs[place]]
        if sequences[place] > delivered.upto((publisher, instance)):
            newest_us = max(newest_us, accepted_us)
    return newest_us


def _without_rows(rows: Chunk, places: Sequence[int]) -> Chunk:
    return rows.select(np.delete(np.arange(len(rows)), places)) if places else rows
