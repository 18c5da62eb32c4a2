"""Holds, counts and stores each publication once, for all durable queues of a connection point.

A queue `add`s a message, which may find an equal one, and then `hold`s it for each notification. A message is in one of
three states, which `HeldMessage.block` shows:

    new       added since the last journal batch; that batch writes it if it has a holder then
    stored    in a block on disk, or in a batch that is being written
    freed     without a holder when a batch was gathered; no queue may hold it again

`docs/internals/message-store.md` has the design and its invariants.
"""

from array import array
from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass, field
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
REWRITE_FRACTION = 4
"""A block is rewritten at once when this part of it is freed. All its rewrites then take three times its size."""
REWRITE_AFTER_S = 3600
"""The longest that a freed message waits for its block to be rewritten, however little of the block is freed."""
REWRITE_BYTES_PER_S = 8 << 20
"""Bounds the time for which rewrites stop the event loop and delay a commit."""
REWRITE_OVERHEAD_BYTES = 2048
"""Each rewrite takes this from `REWRITE_BYTES_PER_S` besides its block's size, so at most 4,096 happen in a second."""
_NEW: Final = 0
_FREED: Final = -1


@dataclass(slots=True, eq=False)
class _Block:
    """One row on disk."""

    first: int
    messages: dict[int, HeldMessage] = field(default_factory=dict)  # those that are not freed, by number
    held_bytes: int = 0  # their size
    freed_bytes: int = 0  # the size of the freed messages that the row still has

    def add(self, message: HeldMessage) -> None:
        message.block = self.first
        self.messages[message.number] = message
        self.held_bytes += message.size

    def save(self) -> SaveBlock:
        return SaveBlock(self.first, encode_block(self.first, self.messages.values()))


class MessageStore:
    """The messages that a connection point's durable queues refer to."""

    def __init__(self, journal: Journal) -> None:
        self.bytes = 0
        """The size of the messages that have a holder, each counted once, and of all notifications' envelopes."""
        self._journal = journal
        journal.gather_last = self.gather
        self._by_content: dict[Content, HeldMessage] = {}
        self._next_number = 1
        self._new: list[HeldMessage] = []
        self._released: list[HeldMessage] = []  # those that have lost their last holder since the last batch
        self._blocks: dict[int, _Block] = {}  # by first number
        self._thinned: OrderedDict[_Block, int] = OrderedDict()
        """The blocks with `freed_bytes`, each with the tick at which it is due. Those that are due come first."""
        self._ticks = 0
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
        thinned: dict[_Block, None] = {}
        released, self._released = self._released, []
        for message in released:
            if message.holders or message.block in (_NEW, _FREED):
                continue
            block = self._blocks[message.block]
            del block.messages[message.number]
            block.held_bytes -= message.size
            block.freed_bytes += message.size
            self._free(message)
            if block.messages:
                thinned[block] = None
            else:
                del self._blocks[block.first]
                self._thinned.pop(block, None)
                writes.append(RemoveBlock(block.first))
        for block in thinned:
            if block.messages:
                self._schedule_rewrite(block)
        return writes

    def _schedule_rewrite(self, block: _Block) -> None:
        if REWRITE_FRACTION * block.freed_bytes < block.freed_bytes + block.held_bytes:
            self._thinned.setdefault(block, self._ticks + REWRITE_AFTER_S)
        else:
            self._thinned[block] = self._ticks
            self._thinned.move_to_end(block, last=False)

    def _store_new(self) -> list[Write]:
        blocks: list[_Block] = []
        new, self._new = self._new, []
        for message in new:
            if not message.holders:
                self._free(message)
                continue
            if not blocks or blocks[-1].held_bytes + message.size > BLOCK_BYTES:
                self._blocks[message.number] = _Block(message.number)
                blocks.append(self._blocks[message.number])
            blocks[-1].add(message)
        return [one.save() for one in blocks]

    def _free(self, message: HeldMessage) -> None:
        message.block = _FREED
        # After a restart, an equal message may be stored twice: once freed in a block that was not rewritten yet.
        if (indexed := self._by_content.pop(content_of(message), message)) is not message:
            self._by_content[content_of(message)] = indexed

    def tick(self) -> None:
        """Rewrite the blocks that are due, without their freed messages. Call this every second."""
        self._ticks += 1
        budget = REWRITE_BYTES_PER_S
        while self._thinned and budget > 0 and next(iter(self._thinned.values())) <= self._ticks:
            block, _ = self._thinned.popitem(last=False)
            block.freed_bytes = 0
            block.messages = dict(block.messages.items())  # a dictionary never shrinks by itself
            self._journal.write(block.save())
            budget -= block.held_bytes + REWRITE_OVERHEAD_BYTES

    def restore(self, blocks: Iterable[SaveBlock]) -> dict[int, HeldMessage]:
        """Load the stored blocks, and return their messages by number.

        The caller must restore all queues before the journal's next batch, which frees the messages that none holds.
        """
        by_number: dict[int, HeldMessage] = {}
        for first, encoded in blocks:
            block = self._blocks[first] = _Block(first)
            for offset, content in decode_block(encoded).items():
                message = HeldMessage(*content, len(content[2]) + MESSAGE_BYTES, first + offset)
                by_number[message.number] = self._by_content[content] = message
                block.add(message)
        self.skip_numbers(max(by_number, default=0))
        self._released += by_number.values()
        return by_number

    def skip_numbers(self, upto: int) -> None:
        """Give new messages higher numbers, because a stored block or segment has this one."""
        self._next_number = max(self._next_number, upto + 1)

    def collect_orphans(self) -> None:
        """After a restart: start a journal batch if that frees a message, since no other write may follow soon."""
        self._released = [message for message in self._released if not message.holders]
        if self._released:
            self._journal.then(lambda: None)
