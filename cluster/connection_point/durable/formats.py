"""The stored forms of the message store's blocks and of the queues' segments."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, repeat
from operator import attrgetter

import msgspec

from cluster.connection_point.durable.entries import (
    Content,
    Entries,
    Envelope,
    HeldMessage,
    OwedNotification,
    RunKey,
    envelope_of,
    ordinary_envelope,
)
from cluster.wire.frames import Facts
from cluster.wire.sequences import consecutive

StoredBlock = dict[int, Content]
"""The messages of a block, by the distance of their numbers from the block's first number."""


class StoredEnvelope(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An `Envelope`. That of an ordinary live match is stored as its `numbers` alone."""

    numbers: bytes
    given: bool
    again: bool
    facts: Facts | None
    told_under: bytes


class StoredEntries(msgspec.Struct, frozen=True, array_like=True, gc=False):
    messages: list[tuple[int, int]]
    """The message numbers in the queue's order, as (first, last) of each stretch in which they rise by one."""
    envelopes: list[bytes | StoredEnvelope]
    """One for each message, or a single one for all."""


class StoredSegment(msgspec.Struct, frozen=True, gc=False):
    """The notifications at consecutive positions. It is a map, unlike the list of copies that 0.26 stored."""

    parts: list[StoredEntries]


class StoredNotification(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A notification with a copy of its message, as 0.26 stored it."""

    run: RunKey
    sequence: int
    numbers: bytes
    payload: bytes
    given: bool = False
    again: bool = False
    facts: Facts | None = None
    told_under: bytes = b""

    @property
    def envelope(self) -> Envelope:
        return _envelope(StoredEnvelope(self.numbers, self.given, self.again, self.facts, self.told_under))


_encode = msgspec.msgpack.Encoder().encode
_number = attrgetter("number")
decode_block = msgspec.msgpack.Decoder(StoredBlock).decode
decode_segment = msgspec.msgpack.Decoder(StoredSegment).decode
decode_entries = msgspec.msgpack.Decoder(list[StoredNotification]).decode


def encode_block(first: int, messages: Iterable[HeldMessage]) -> bytes:
    return _encode({one.number - first: (one.run, one.sequence, one.payload) for one in messages})


def encode_segment(parts: Iterable[Entries]) -> bytes:
    return _encode({"parts": [one.encoded or _encode_part(one) for one in parts]})


def encode_queue(notifications: Sequence[OwedNotification]) -> list[tuple[int, bytes]]:
    """Return (first position, segment) for each stretch of consecutive positions."""
    segments, begin = [], 0
    for first, last in consecutive([one.position for one in notifications]) if notifications else ():
        end = begin + last + 1 - first
        segments.append((first, encode_segment([Entries.copied(notifications[begin:end])])))
        begin = end
    return segments


def _encode_part(entries: Entries) -> msgspec.Raw:
    envelopes = entries.envelopes
    if envelopes.count(envelopes[0]) == len(envelopes):
        envelopes = envelopes[:1]
    numbers = consecutive(list(map(_number, entries.messages)))
    entries.encoded = msgspec.Raw(_encode(StoredEntries(numbers, list(map(_stored, envelopes)))))
    return entries.encoded


def references_in(segment: bytes) -> Iterator[tuple[int, Envelope]]:
    """Yield the message number and the envelope for each position of a segment."""
    for part in decode_segment(segment).parts:
        numbers = chain.from_iterable(range(first, last + 1) for first, last in part.messages)
        envelopes = list(map(_envelope, part.envelopes))
        yield from zip(numbers, repeat(envelopes[0]) if len(envelopes) == 1 else envelopes, strict=False)


def _stored(one: Envelope) -> bytes | StoredEnvelope:
    if one.given or one.again or one.facts is not None:
        return StoredEnvelope(one.numbers, one.given, one.again, one.facts, one.told_under)
    return one.numbers


def _envelope(stored: bytes | StoredEnvelope) -> Envelope:
    if isinstance(stored, bytes):
        return ordinary_envelope(stored)
    if stored.facts is None:
        return ordinary_envelope(stored.numbers, given=stored.given, again=stored.again)
    return envelope_of(stored.numbers, stored.facts, stored.told_under, given=stored.given, again=stored.again)
