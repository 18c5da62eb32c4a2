"""Gives an MQTT subscriber the original of a split message (`wire/split.py`) in place of its readings.

A split message is one MQTT payload that the broker matches as several readings. They form one run, and therefore arrive
in one Deliver message. They are replaced before they are queued, so the original is one notification with one packet
identifier, and QoS 1 and 2 need no special case. In the code, `message` is an index into `Deliver.splits`.

The readings stay separate for an SDK client, for a user who may not receive all of them, and for a subscription with a
rule or with `since`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from itertools import groupby, islice

import msgspec

from cluster.connection_point.delivery.queue.chunk import Chunk
from cluster.connection_point.records import Session
from cluster.connection_point.state.table import ClientTable
from cluster.language import decode_normal, normal_matches
from cluster.messages import Run
from cluster.mqtt.subscribing import carried_text
from cluster.wire.columns import UINT32, UINT64, cut, pack, unpack
from cluster.wire.split import readings_in

_Row = tuple[int, int, bytes, bytes]
"""One notification: (index of its run, sequence number, column of subscription numbers, publication)."""


def is_mqtt_subscriber(table: ClientTable, session: Session) -> bool:
    """Return whether a session's notifications go to an MQTT client, now or when it returns."""
    if session.connection is not None:
        return table.connections[session.connection].is_mqtt
    # Not `durable.mqtt`, which a migrating session receives only after it has begun to queue.
    return any(carried_text(one.filter) for one in islice(session.subscription_texts.values(), 1))


class SplitMessages:
    """The split messages of one Deliver message."""

    def __init__(self, runs: Sequence[Run]) -> None:
        self._runs = runs
        self._message_of: dict[tuple[str, int], dict[int, int]] = {}
        """The message of each reading, by (publisher, instance) and then by sequence number."""
        for message, run in enumerate(runs):
            by_sequence = self._message_of.setdefault((run.publisher, run.instance), {})
            by_sequence.update(dict.fromkeys(range(run.first_sequence, run.last_sequence + 1), message))
        self._permitted: dict[tuple[int, str], bool] = {}
        """Whether a receive filter admits all readings of a message, by the message's index and the filter."""

    def _lookups_for(self, chunk: Chunk) -> list[dict[int, int]]:
        """Return, for each run of a chunk, the index of each reading's message by sequence number."""
        return [self._message_of.get(name[:2], {}) for name in chunk.runs]

    def _count_by_message(self, chunk: Chunk) -> Counter[int | None]:
        """Count a chunk's notifications by the index of their message."""
        lookups = self._lookups_for(chunk)
        rows = zip(unpack(UINT32, chunk.run), unpack(UINT64, chunk.sequence), strict=True)
        return Counter(lookups[run].get(sequence) for run, sequence in rows)

    def repeated(self, matched: Chunk, new: Chunk) -> Collection[int | None]:
        """Return the indexes of the messages of which deduplication has removed readings.

        A retransmission can match more readings than the first attempt, if a role or a filter has widened since.
        """
        return () if len(new) == len(matched) else self._count_by_message(matched) - self._count_by_message(new)

    def restored(self, session: Session, chunk: Chunk, repeated: Collection[int | None] = ()) -> Chunk:
        """Return an MQTT subscriber's notifications, with each permitted original in place of its readings.

        The readings of the `repeated` messages stay separate, because the original would deliver the others again.
        """
        lookups = self._lookups_for(chunk)
        if repeated:
            lookups = [{sequence: at for sequence, at in one.items() if at not in repeated} for one in lookups]
        if not any(lookups):
            return chunk
        first, last = (int.from_bytes(one, "little") for one in (chunk.sequence[:8], chunk.sequence[-8:]))
        if len(lookups) == 1 and (message := lookups[0].get(first)) is not None and message == lookups[0].get(last):
            # The usual case, a single message, needs no work for each reading.
            original = self._original(session, message, chunk.numbers)
            return chunk if original is None else _chunk_of(chunk, [(0, last, *original)])
        hits = cut(chunk.numbers, [4 * count for count in unpack(UINT32, chunk.matches)])
        payloads = cut(chunk.payload, unpack(UINT32, chunk.lengths))
        incoming = zip(unpack(UINT32, chunk.run), unpack(UINT64, chunk.sequence), hits, payloads, strict=True)
        rows: list[_Row] = []
        for message, group in groupby(incoming, lambda row: lookups[row[0]].get(row[1])):
            readings = list(group)
            original = None
            if message is not None:
                original = self._original(session, message, b"".join([numbers for _, _, numbers, _ in readings]))
            # The original takes the run and the sequence number of the last reading that has matched.
            # The message's last number would be wrong: a migrating session is deduplicated by those that have matched.
            run, sequence, _, _ = readings[-1]
            rows += readings if original is None else [(run, sequence, *original)]
        return _chunk_of(chunk, rows)

    def _original(self, session: Session, message: int, matched: bytes) -> tuple[bytes, bytes] | None:
        """Return the subscription numbers and publication that replace a message's readings, or None to keep them."""
        run, key = self._runs[message], (message, session.permission.receives)
        if key not in self._permitted:
            self._permitted[key] = session.permission.admits(run.split)
        hits = unpack(UINT32, matched)
        numbers = sorted(set(hits))
        if not self._permitted[key] or any(_is_spread_over_group(session, one, hits, run) for one in numbers):
            return None
        return pack(UINT32, numbers), run.split


def _chunk_of(former: Chunk, rows: list[_Row]) -> Chunk:
    runs, sequences, numbers, publications = zip(*rows, strict=True)
    return Chunk(
        former.runs,
        pack(UINT32, runs),
        pack(UINT64, sequences),
        pack(UINT32, map(len, publications)),
        pack(UINT32, [len(one) // 4 for one in numbers]),
        b"".join(numbers),
        b"".join(publications),
    )


def _is_spread_over_group(session: Session, number: int, hits: list[int], run: Run) -> bool:
    """Return whether another member of a shared group has got some of the readings that this subscription matches.

    That happens if the members' permissions or filters differ, or the readings' keys in a group with `per`. The
    original would repeat those readings.
    """
    held = session.subscriptions.held.get(number)
    if held is None or held.member is None or held.normal_form is None or (count := hits.count(number)) == run.count:
        return False
    form = decode_normal(held.normal_form)
    return count < sum(normal_matches(form, one) for one in readings_in(msgspec.msgpack.decode(run.split)))
