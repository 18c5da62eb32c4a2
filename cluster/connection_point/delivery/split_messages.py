"""Gives an MQTT subscriber the original of a split message (`wire/split.py`) in place of its readings.

A split message is one MQTT payload, such as [{"t": 1}, {"t": 8}, {"t": 9}], that the broker matches as several
readings. A subscriber to `t > 5` matches two of them, and receives the whole payload, the *original*, once.

The readings form one `Run` of consecutive sequence numbers, and therefore arrive in one Deliver message. They are
replaced before they are queued, so QoS 1 and 2 need no special case. `message` is an index into `Deliver.splits`.

An uplink or link gets the original too, if it matches all readings (`uplink/originals.py`).

The readings stay separate for an SDK client, for a user who may not receive all of them, and for a subscription with a
rule. `past/originals.py` does the same for the stored rows of a subscription with `since`.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from itertools import groupby, islice, starmap

import msgspec
from msgspec.structs import astuple

from cluster.connection_point.queue.chunk import Chunk
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.table import ClientTable
from cluster.helpers import fast_paths
from cluster.language import decode_normal, normal_matches
from cluster.messages import Run
from cluster.mqtt.subscribing import carried_text
from cluster.wire.columns import UINT32, UINT64, cut, pack, u32, unpack
from cluster.wire.split import PART, readings_in


class _Row(msgspec.Struct, gc=False):  # one notification of a Chunk
    run: int  # an index into `Chunk.runs`
    sequence: int
    numbers: bytes  # the client's matching subscription numbers, as uint32
    publication: bytes


def is_mqtt_subscriber(table: ClientTable, session: Session) -> bool:
    """Return whether a session's notifications go to an MQTT client, now or when it returns."""
    if session.connection is not None:
        return table.connections[session.connection].is_mqtt
    # A migrating session queues notifications before `durable.mqtt` is set, so read the protocol from a subscription.
    return any(carried_text(one.filter) for one in islice(session.subscription_texts.values(), 1))


def is_forwarder(session: Session) -> bool:
    """Return whether a session is that of an uplink or link, which takes the originals too."""
    return session.durable is not None and session.durable.takes_originals


def forwarder_takes(message: bytes, normal_form: bytes) -> bool:
    """Return whether a forwarder's subscription gets a retained split message whole, because it matches all of it."""
    attributes, form = msgspec.msgpack.decode(message), decode_normal(normal_form)
    return PART not in attributes and all(normal_matches(form, one) for one in readings_in(attributes))


class SplitMessages:
    def __init__(self, runs: Sequence[Run]) -> None:
        self._runs = runs  # the `splits` of one Deliver message
        self._message_of: dict[tuple[str, int], dict[int, int]] = {}
        """The message of each reading, by (publisher, instance) and then by sequence number."""
        for message, run in enumerate(runs):
            by_sequence = self._message_of.setdefault((run.publisher, run.instance), {})
            by_sequence.update(dict.fromkeys(range(run.first_sequence, run.last_sequence + 1), message))
        self._permitted: dict[tuple[int, str], bool] = {}
        """Whether a receive filter admits all readings of a message, by the message's index and the filter."""

    def _lookups_for(self, chunk: Chunk) -> list[dict[int, int]]:
        """Return, for each run of a chunk, the index of each reading's message by sequence number."""
        return [self._message_of.get((publisher, instance), {}) for publisher, instance, _ in chunk.runs]

    def _count_by_message(self, chunk: Chunk) -> Counter[int | None]:
        """Count a chunk's notifications by the index of their message. None counts ordinary publications."""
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
        first, last = (int.from_bytes(uint64, "little") for uint64 in (chunk.sequence[:8], chunk.sequence[-8:]))
        message = lookups[0].get(first) if fast_paths.ENABLED and len(lookups) == 1 else None
        if message is not None and message == lookups[0].get(last):
            # The usual case, a chunk that begins and ends in the same message, needs no work for each reading.
            original = self._original(session, message, chunk.numbers, len(chunk), run=0, sequence=last)
            return chunk if original is None else _chunk_of(chunk, [original])
        numbers = cut(chunk.numbers, [4 * count for count in unpack(UINT32, chunk.matches)])
        payloads = chunk.payloads()
        fields = zip(unpack(UINT32, chunk.run), unpack(UINT64, chunk.sequence), numbers, payloads, strict=True)
        outgoing: list[_Row] = []
        for message, group in groupby(starmap(_Row, fields), lambda one: lookups[one.run].get(one.sequence)):
            readings = list(group)
            original = None
            if message is not None:
                matched = b"".join([one.numbers for one in readings])
                original = self._original(
                    session, message, matched, len(readings), readings[-1].run, readings[-1].sequence
                )
            outgoing += readings if original is None else [original]
        return _chunk_of(chunk, outgoing)

    def restored_for_replays(self, session: Session, chunk: Chunk) -> list[Chunk]:
        """Return the live notifications of each subscription with `since`, restored unless it has a rule.

        Each is restored separately. Its original then has the sequence of the last reading that this subscription
        matches, and so counts as a duplicate if the subscription has read those readings from the output.
        """
        numbers, parts = u32(chunk.numbers), []
        for number in session.subscriptions.replays:
            if len(own := chunk.with_hits(numbers == number)):
                parts.append(own if number in session.rule_subscriptions else self.restored(session, own))
        return parts

    def _original(
        self, session: Session, message: int, numbers: bytes, count: int, run: int, sequence: int
    ) -> _Row | None:
        """Return the notification that replaces a message's readings, or None if they must stay separate.

        `count` readings have matched. `run` and `sequence` are those of the last, by which a migration deduplicates.
        """
        readings, key = self._runs[message], (message, session.permission.receives)
        # A forwarder's filter limits what may leave, and the first part of a divided message has its original anyway.
        if is_forwarder(session) and (count < readings.count or PART in msgspec.msgpack.decode(readings.split)):
            return None
        if key not in self._permitted:
            self._permitted[key] = session.permission.admits(readings.split)
        hits = unpack(UINT32, numbers)  # a subscription's number occurs once for each reading that it has received
        distinct = sorted(set(hits))
        if not self._permitted[key] or any(_is_spread_over_group(session, one, hits, readings) for one in distinct):
            return None
        return _Row(run, sequence, pack(UINT32, distinct), readings.split)


def _chunk_of(former: Chunk, rows: list[_Row]) -> Chunk:
    runs, sequences, numbers, publications = zip(*map(astuple, rows), strict=True)
    return Chunk(
        runs=former.runs,
        run=pack(UINT32, runs),
        sequence=pack(UINT64, sequences),
        lengths=pack(UINT32, map(len, publications)),
        matches=pack(UINT32, [len(one) // 4 for one in numbers]),
        numbers=b"".join(numbers),
        payload=b"".join(publications),
    )


def _is_spread_over_group(session: Session, number: int, hits: list[int], run: Run) -> bool:
    """Return whether another member of a shared group has got some of the readings that this subscription matches.

    That happens if the members' permissions or filters differ, or the readings' keys in a group with `per`. The
    original would repeat those readings.
    """
    subscription = session.subscriptions.held.get(number)
    if subscription is None or subscription.member is None or subscription.normal_form is None:
        return False
    if (received := hits.count(number)) == run.count:
        return False
    form = decode_normal(subscription.normal_form)  # its filter
    return received < sum(normal_matches(form, one) for one in readings_in(msgspec.msgpack.decode(run.split)))
