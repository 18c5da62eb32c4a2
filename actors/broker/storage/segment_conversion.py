"""Converts the segments of releases up to 0.26, which have copies of their messages, to blocks and references.

A store does this when it is opened, after the replay of its log. A segment shows its form in its first byte, so the
conversion depends on no format number. A repaired file or an export has the current number, but may have old segments.

Each transaction replaces some segments, and adds the blocks of the messages that no earlier one had. The store is valid
after each, and the next start continues an interrupted conversion. The memory holds one transaction's segments, and
each distinct message once, as the running broker does.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Final, NamedTuple

from actors.broker.storage.checksums import Row, Table
from actors.broker.storage.session_tables import MESSAGES, SEGMENTS
from cluster.connection_point.durable.entries import Entries, content_of
from cluster.connection_point.durable.formats import decode_entries, decode_segment, encode_segment, references_in
from cluster.connection_point.durable.message_store import MessageStore
from cluster.connection_point.journal import Append, Journal, SaveBlock, Write

BATCH_BYTES = 8 << 20
"""A transaction ends with the segment that reaches this size."""
ROW_BYTES = 256
"""Each segment adds this to its transaction's size besides its own bytes, which bounds the number of small ones."""
_ARRAY_STARTS: Final = frozenset(bytes([one]) for one in (*range(0x90, 0xA0), 0xDC, 0xDD))  # in MessagePack

type Select = Callable[[Table, str, str], Iterable[Row]]
"""Returns some of a table's rows in any order, given the SQL for their columns and for their condition."""


class _Head(NamedTuple):
    """What is known of a segment before it is loaded."""

    session: int
    last: int
    size: int
    start: bytes | None  # the first byte


def has_copies(segment: bytes | None) -> bool:
    """Return whether a segment is of the old form. Its first byte is enough."""
    return segment is not None and segment[:1] in _ARRAY_STARTS


def decode_either(segment: bytes) -> object:
    """Decode a segment of the old or the new form. Raises msgspec.DecodeError."""
    return decode_entries(segment) if has_copies(segment) else decode_segment(segment)


def conversion_steps(select: Select) -> Iterator[list[Write]]:
    """Yield the writes of each transaction, which the caller must apply to the tables. The log must be empty.

    Raises:
        msgspec.DecodeError: A segment or a block is damaged.
    """
    heads = [_Head(*row) for row in select(SEGMENTS, "session, last, length(entries), substr(entries, 1, 1)", "true")]
    if not any(has_copies(one.start) for one in heads):
        return
    batches = list(_batches(sorted(heads)))
    converted = chain.from_iterable(_load(select, batch, old=False) for batch in batches)
    messages = _converted_messages(select, converted)
    for batch in batches:
        if segments := [_convert(one, messages) for one in _load(select, batch, old=True)]:
            yield [*segments, *messages.gather()]


def _batches(heads: list[_Head]) -> Iterator[list[_Head]]:
    batch: list[_Head] = []
    size = 0
    for head in heads:
        batch.append(head)
        if (size := size + ROW_BYTES + head.size) >= BATCH_BYTES:
            yield batch
            batch, size = [], 0
    yield batch


def _load(select: Select, batch: list[_Head], *, old: bool) -> list[Append]:
    """Return a batch's segments of the old or of the new form, in order."""
    wanted = [(one.session, one.last) for one in batch if has_copies(one.start) == old]
    if not wanted:
        return []
    condition = f"(session, last) >= {wanted[0]} AND (session, last) <= {wanted[-1]}"
    rows = select(SEGMENTS, "session, first, last, entries", condition)
    return sorted(Append(*row) for row in rows if has_copies(row[-1]) == old)


def _converted_messages(select: Select, converted: Iterable[Append]) -> MessageStore:
    """Return a message store with what an interrupted conversion has written."""
    messages = MessageStore(Journal())
    stored = messages.restore(SaveBlock(*row) for row in select(MESSAGES, "first, block", "true"))
    messages.hold(Entries.of(list(stored.values()), []))  # or the next `gather` would free them
    # If damage has destroyed a block since, its numbers must not pass to other sessions' messages.
    numbers = (number for one in converted for number, _ in references_in(one.entries))
    messages.skip_numbers(max(numbers, default=0))
    return messages


def _convert(segment: Append, messages: MessageStore) -> Append:
    """Convert all positions. The start that follows frees the messages of the settled ones."""
    copies = decode_entries(segment.entries)
    entries = Entries.of(messages.add(map(content_of, copies)), [one.envelope for one in copies])
    messages.hold(entries)
    return segment._replace(entries=encode_segment([entries]))
