"""Holds, counts and stores each publication once, for all durable queues of a connection point.

A queue `add`s a message, which may find an equal one, and then `hold`s it for each notification. A message is in one of
three states, which `HeldMessage.block` shows:

    new       added since the last journal batch; that batch writes it if it has a holder then
    stored    in a block on disk, or in a batch that is being written
    freed     without a holder when a batch was gathered; no queue may hold it again

`docs/internals/message-store.md` has the design and its invariants.
"""

from array import array
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from cluster.connection_point.durable.entries import (
    MESSAGE_BYTES,
    Content,
    Entries,
    HeldMessage,
    content_of,
    envelope_of,
    ordinary_envelope,
)
from cluster.connection_point.durable.formats import decode_block, encode_block
from cluster.connection_point.journal import Journal, RemoveBlock, SaveBlock, Write
from cluster.connection_point.queue.chunk import Chunk
from cluster.wire import columns

BLOCK_BYTES = 64 << 10
"""The size of a block with several messages, which bounds the cost of rewriting one."""
_NEW: Final = 0
_FREED: Final = -1


@dataclass(slots=True, eq=False)
class _Block:
    """One row on disk."""

    first: int
    messages: list[HeldMessage | None]  # by number, from `first`; None if freed
    held_bytes: int = 0  # of the messages that are not freed
    freed_bytes: int = 0  # of the freed messages that the row still has
    waste: int = 0  # the sum of `freed_bytes` over the ticks since the row was written

    def save(self) -> SaveBlock:
        self.freed_bytes = self.waste = 0
        return SaveBlock(self.first, encode_block(self.messages))


class MessageStore:
    """The messages that a connection point's durable queues refer to."""

    def __init__(self, journal: Journal) -> None:
        self.bytes = 0
        """The size of the messages that have a holder, each counted once, and of all notifications' envelopes."""
        self._journal = journal
        journal.gather_last = self.gather
        self._by_content: dict[Content, HeldMessage] = {}
        self._next_number = 1
        self._new: list[HeldMessage] = []  # their numbers are consecutive
        self._released: list[HeldMessage] = []  # those that have lost their last holder since the last batch
        self._blocks: dict[int, _Block] = {}  # by first number
        self._thinned: dict[int, _Block] = {}  # those with `freed_bytes`
        self._latest: tuple[Chunk, Entries] | None = None  # the last result of `entries_of`

    def __len__(self) -> int:
        return len(self._by_content)

    def add(self, contents: Iterable[Content]) -> list[HeldMessage]:
        """Return the message for each content, and create those that the store lacks.

        The caller must `hold` them before the journal's next batch, which frees them otherwise.
        """
        by_content, messages = self._by_content, []
        for content in contents:
            message = by_content.get(content)
            if message is None:
                run, sequence, payload = content
                message = HeldMessage(run, sequence, payload, len(payload) + MESSAGE_BYTES, self._next_number)
                by_content[content] = message
                self._next_number += 1
                self._new.append(message)
            messages.append(message)
        return messages

    def entries_of(self, chunk: Chunk, told_under: bytes = b"") -> Entries:
        """Add a chunk's messages, and return its notifications. `told_under` is for the envelopes of rule results.

        The subscribers of a broadcast get the same chunk one after another, and then share the result.
        """
        if self._latest is not None and self._latest[0] is chunk and not chunk.facts:
            return self._latest[1]
        runs = map(chunk.runs.__getitem__, array(columns.UINT32, chunk.run))
        messages = self.add(zip(runs, array(columns.UINT64, chunk.sequence), chunk.payloads(), strict=True))
        count, first = len(messages), chunk.numbers[: 4 * int.from_bytes(chunk.matches[:4], "little")]
        if not chunk.facts and chunk.numbers == first * count and chunk.matches == chunk.matches[:4] * count:
            envelopes = [ordinary_envelope(first)] * count
        else:
            matches = columns.cut(chunk.numbers, [4 * one for one in array(columns.UINT32, chunk.matches)])
            results = [envelope_of(*one, told_under) for one in zip(matches, chunk.facts, strict=False)]
            envelopes = results or list(map(ordinary_envelope, matches))
        self._latest = chunk, Entries.of(messages, envelopes)
        return self._latest[1]

    def hold(self, entries: Entries) -> None:
        """Count notifications that a queue has taken."""
        size = entries.envelope_bytes
        for message in entries.messages:
            if not message.holders:
                assert message.block != _FREED, f"message {message.number} was freed"
                size += message.size
            message.holders += 1
        self.bytes += size

    def release(self, entries: Entries) -> None:
        """Stop counting notifications that have left a queue. The current journal batch must store that change."""
        size = entries.envelope_bytes
        for message in entries.messages:
            message.holders -= 1
            if not message.holders:
                size += message.size
                self._released.append(message)
        self.bytes -= size

    # Persistence ------------------------------------------------------------------------------------------------------

    def gather(self) -> list[Write]:
        """Free the messages without a holder, and return the writes for the batch that the sessions have gathered."""
        self._latest = None
        writes = self._free_released() if self._released else []
        if self._new:
            writes += self._store_new()
        return writes

    def _free_released(self) -> list[Write]:
        writes: list[Write] = []
        released, self._released = self._released, []
        for message in released:
            if message.holders or message.block in (_NEW, _FREED):
                continue
            block = self._blocks[message.block]
            block.messages[message.number - block.first] = None
            block.held_bytes -= message.size
            block.freed_bytes += message.size
            self._free(message)
            if block.held_bytes:
                self._thinned[block.first] = block
            else:
                del self._blocks[block.first]
                self._thinned.pop(block.first, None)
                writes.append(RemoveBlock(block.first))
        return writes

    def _store_new(self) -> list[Write]:
        blocks: list[_Block] = []
        block: _Block | None = None
        new, self._new = self._new, []
        for message in new:
            if not message.holders:
                self._free(message)
                if block is not None:
                    block.messages.append(None)
                continue
            if block is None or block.held_bytes + message.size > BLOCK_BYTES:
                block = self._blocks[message.number] = _Block(message.number, [])
                blocks.append(block)
            message.block = block.first
            block.messages.append(message)
            block.held_bytes += message.size
        return [one.save() for one in blocks]

    def _free(self, message: HeldMessage) -> None:
        message.block = _FREED
        self._by_content.pop(content_of(message), None)

    def tick(self) -> None:
        """Rewrite the blocks whose freed messages have wasted as much space as a rewrite takes. Call every second."""
        for block in list(self._thinned.values()):
            block.waste += block.freed_bytes
            if block.waste >= block.held_bytes:
                del self._thinned[block.first]
                self._journal.write(block.save())

    def restore(self, blocks: Iterable[SaveBlock]) -> dict[int, HeldMessage]:
        """Load the stored blocks, and return their messages by number.

        The caller must restore all queues before the journal's next batch, which frees the messages that none holds.
        """
        by_number: dict[int, HeldMessage] = {}
        for first, encoded in blocks:
            block = self._blocks[first] = _Block(first, [])
            for number, content in enumerate(decode_block(encoded), first):
                message = None
                if content is not None:
                    message = HeldMessage(*content, len(content[2]) + MESSAGE_BYTES, number, block=first)
                    by_number[number] = self._by_content[content] = message
                    block.held_bytes += message.size
                block.messages.append(message)
            self.skip_numbers(first + len(block.messages) - 1)
        self._released += by_number.values()
        return by_number

    def skip_numbers(self, upto: int) -> None:
        """Give new messages higher numbers, because a stored block or segment has this one."""
        assert not self._new, "the numbers of new messages are consecutive"
        self._next_number = max(self._next_number, upto + 1)

    def collect_orphans(self) -> None:
        """After a restart: start a journal batch if that frees a message, since no other write may follow soon."""
        self._released = [message for message in self._released if not message.holders]
        if self._released:
            self._journal.then(lambda: None)
