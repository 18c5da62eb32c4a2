"""Decides what each commit of a session store writes: one record to its log, and sometimes a slice of a checkpoint.

Most writes replace or delete what was written moments before. A commit therefore inserts them as one *record* into
the table `session_log`, and a *checkpoint* later gives the other tables their net effect (`net_effect.py`). The log is
a table, and not a file, so it has the store's transactions, checksums, fencing and replication.

The invariant: after every commit, applying the whole log to the tables gives the state that was confirmed.

A checkpoint begins when the log is large enough. It first writes the net effect of the records so far, and then
deletes these records, oldest first. Each following commit carries one slice of that work in its own transaction, so a
checkpoint needs no thread and no sync. Opening and closing the store empty the log in one transaction.

These writes reach the tables at once:

    those that TAGS lacks                  no record touches their tables
    a large Append or new block            it would be written twice; an Append is logged if a record might override it
    a deletion in a long backlog           it frees space, which a full disk may need; it is also logged
    a change of a block in the table       it frees space too; it is also logged if a record still has the block
    a batch as large as a whole log        it empties the log in the same transaction, which keeps the log bounded
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from compression import zstd
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import msgspec

from actors.broker.storage.net_effect import NetEffect
from cluster.connection_point import journal
from cluster.connection_point.journal import (
    Append,
    Discard,
    DiscardAside,
    EndSession,
    RemoveBlock,
    SaveBlock,
    SaveSession,
    Write,
)

TAGS: Final[dict[type, int]] = {
    journal.SaveSession: 1,
    journal.SaveDeliveries: 2,
    journal.SaveMarks: 3,
    journal.ForgetMarks: 4,
    journal.EndSession: 5,
    journal.SaveSubscription: 6,
    journal.RemoveSubscription: 7,
    journal.SaveRule: 8,
    journal.RemoveRule: 9,
    journal.Append: 10,
    journal.Discard: 11,
    journal.DiscardAside: 12,
    journal.SaveWatermarks: 13,
    journal.RemovePublisher: 14,
    journal.SaveListening: 15,
    journal.SaveBlock: 16,
    journal.RemoveBlock: 17,
}
"""The logged kinds of write. A record is the MessagePack array (one tag byte per write, the writes as arrays).

A logged write is confirmed before the tables see it, so it must never have a value that they refuse.
"""

LOG_BYTES_MIN = 4 << 20
LOG_BYTES_PER_ROW = 4096
"""A checkpoint is due at this size of the log for each row that it writes, so that rows recur several times."""
REPLAY_BYTES_MAX = 8 << 20
"""A checkpoint is also due when the log and its rows add up to this, which bounds the memory and a start's replay."""
ROW_BYTES = 256
"""A row counts as this many bytes, because writing it to SQLite takes as long as replaying them."""
WRITE_BYTES = 64
"""The same for decoding one write of a record."""
CARRIED_MAX = 20_000
"""Up to this many watermarks go from a checkpoint into the next record, instead of to their table.

Every connection point has a watermark for nearly every device, and few of them recur within one log.
"""
SLICE_BYTES = 64 << 10
PACE = 2
"""A slice grows by this multiple of what a commit adds, so that a checkpoint outruns any load."""
RECENT_COMMITS = 16
"""That amount is averaged over about this many commits. Otherwise one large commit, such as that of the marks of moving
subscribers, would put the whole checkpoint into the next one."""
LARGE_APPEND_BYTES = 32 << 10
LARGE_BLOCK_BYTES = 128 << 10
"""A new block of this size is one large message. A busy commit's blocks are smaller, and most are removed soon."""
LONG_BACKLOG_BYTES = 4096
"""A session's segments are deleted at once if they take this much of their table.

Fewer would hardly free a page, but each commit would rewrite several pages while a fleet acknowledges a broadcast.
"""
SEGMENT_BYTES = 64
"""What a segment takes in its table and index, besides its content."""
COMPRESSED_BYTES = 4096
"""A record of this size, one page of SQLite, is compressed.

The readings, states and segments of a fleet are nearly equal, and each byte of a record reaches the disk four times in
SQLite: it is written and later erased, both through the write-ahead log.
"""
COMPRESSION_LEVEL = -1
"""Zstandard's negative levels omit the entropy coding, which would take more time than it saves."""

_ZSTD_START: Final = b"\x28"  # a plain record starts with 0x92
_QUEUE_KINDS: Final = frozenset({Append, Discard, DiscardAside, EndSession})
_encode = msgspec.msgpack.Encoder().encode
_decode_record = msgspec.msgpack.Decoder(tuple[bytes, list[msgspec.Raw]]).decode
_DECODERS: Final[dict[int, Callable[[msgspec.Raw], Any]]] = {
    tag: msgspec.msgpack.Decoder(kind).decode for kind, tag in TAGS.items()
}


class Commit(NamedTuple):
    """One transaction of a store."""

    writes: Sequence[Write]
    """To apply to the tables."""
    record: tuple[int, bytes] | None = None
    """A row to insert into the log. The number 1 begins a log."""
    obsolete: int = 0
    """The records up to this number are deleted."""
    ends_log: bool = False
    """Whether the whole log is deleted, so that releases without one can open the store again."""


@dataclass(slots=True)
class _Backlog:
    """A session's rows in the table `segments`."""

    last: int = 0  # their highest position
    size: int = 0  # the bytes of all rows since the session last had none


class _Route(NamedTuple):
    """Where the writes of a block go."""

    to_log: bool
    to_table: bool


def encode_record(writes: Sequence[Write]) -> bytes:
    return _encode((bytes(map(TAGS.__getitem__, map(type, writes))), writes))


def _stored_form(record: bytes) -> bytes:
    return zstd.compress(record, COMPRESSION_LEVEL) if len(record) >= COMPRESSED_BYTES else record


def replay(records: Iterable[bytes]) -> Commit:
    """Return the commit that moves a log's records, given in order, to the tables. Raises ValueError."""
    effect = NetEffect()
    for record in records:
        try:
            tags, writes = _decode_record(zstd.decompress(record) if record.startswith(_ZSTD_START) else record)
            effect.add([_DECODERS[tag](write) for tag, write in zip(tags, writes, strict=True)])
        except (msgspec.DecodeError, zstd.ZstdError, KeyError, TypeError) as error:
            raise ValueError(f"a record of the log cannot be decoded: {error!r}") from error
    return Commit([write for write, _, _ in effect.writes()], ends_log=True)


class SessionLog:
    """The log of one open store, which starts empty.

    The methods call `commit`, and change nothing if it raises. The same call then leads to the same transaction.

    Args:
        segments: (session, last position, size) for each row of the table `segments`.
        blocks: The first number of each block in the table `messages`.
        row_bytes: What a row counts as in this store.
    """

    def __init__(
        self, segments: Iterable[tuple[int, int, int]] = (), blocks: Iterable[int] = (), row_bytes: int = ROW_BYTES
    ) -> None:
        self._row_bytes = row_bytes
        self._backlogs: defaultdict[int, _Backlog] = defaultdict(_Backlog)
        for segment in segments:
            self._add_to_backlog(*segment)
        self._table_blocks = set(blocks)  # including those of `_slice`, which precede the next logged write
        self._growth = 0  # what the recent commits have added on average, in bytes
        self._reset()

    def _reset(self) -> None:
        self._number = 0  # of the last record
        self._effect = NetEffect()  # of the records that no checkpoint has taken yet
        self._size = 0  # of those records, in bytes
        self._cuts: list[int] = []  # the number of the record that ends each SLICE_BYTES of them
        self._checkpoint: NetEffect | None = None  # of the earlier records, until the last of them is deleted
        self._steps: Iterator[tuple[Write | int, int]] = iter(())  # what remains of that checkpoint, with each cost
        self._slice = Commit(())  # the steps that the next record takes along
        self._carried: list[Write] = []  # the watermarks with which it begins; `_effect` has them already

    @property
    def is_empty(self) -> bool:
        return not self._number

    def write(self, writes: Sequence[Write], commit: Callable[[Commit], None]) -> None:
        """Make the writes durable with one call of `commit`."""
        logged, direct, blocks = self._split(writes)
        if not logged:
            self._commit(Commit(direct), commit)
            return
        record = encode_record([*self._carried, *logged])
        rows, size = self._effect.rows, len(record) + WRITE_BYTES * len(logged)
        if size >= LOG_BYTES_MIN:
            self._empty_with(writes, commit)
            return
        row = self._number + 1, _stored_form(record)
        self._commit(Commit([*self._slice.writes, *direct], row, self._slice.obsolete), commit)
        self._number += 1
        self._effect.add(logged)
        if self._checkpoint is not None:  # or a later slice would put an outdated block into the table
            self._checkpoint.supersede_blocks(blocks)
        self._size += size
        if self._size >= SLICE_BYTES * (len(self._cuts) + 1):
            self._cuts += [self._number] * (self._size // SLICE_BYTES - len(self._cuts))
        growth = size + self._row_bytes * max(self._effect.rows - rows, 0)
        if not self._carried:  # they say nothing about the load, and would make the next slices long
            self._growth += (growth - self._growth) // RECENT_COMMITS
        self._carried = []
        if self._checkpoint is not None and self._size >= LOG_BYTES_MIN:  # the next log is running ahead
            self._growth = max(self._growth, growth * self._size // LOG_BYTES_MIN)
        if self._checkpoint is None and self._is_checkpoint_due:
            self._checkpoint = self._effect
            self._steps = _steps(self._effect, [*self._cuts, self._number], self._row_bytes)
            self._effect, self._size, self._cuts = NetEffect(), 0, []
            if self._checkpoint.watermarks <= CARRIED_MAX:
                self._carried = self._checkpoint.take_watermarks()
                self._effect.add(self._carried)
        if self._checkpoint is not None:
            self._take_slice(SLICE_BYTES + PACE * self._growth)

    def empty(self, commit: Callable[[Commit], None]) -> None:
        """Move the whole log to the tables, with at most one call of `commit`."""
        if not self.is_empty:
            self._empty_with((), commit)

    def _empty_with(self, writes: Sequence[Write], commit: Callable[[Commit], None]) -> None:
        logged = [write for effect in self._effects for write, _, _ in effect.writes()]
        self._commit(Commit([*logged, *writes], ends_log=not self.is_empty), commit)
        self._reset()

    @property
    def _effects(self) -> tuple[NetEffect, ...]:
        return (self._effect,) if self._checkpoint is None else (self._checkpoint, self._effect)

    @property
    def _is_checkpoint_due(self) -> bool:
        watermarks, size = self._effect.watermarks, self._size
        carried = watermarks if watermarks <= CARRIED_MAX else 0
        rows = self._effect.rows - carried
        replay_bytes = size + (rows + carried // 2) * self._row_bytes  # a watermark's row is small
        return size >= max(LOG_BYTES_MIN, rows * LOG_BYTES_PER_ROW) or replay_bytes >= REPLAY_BYTES_MAX

    def _split(self, writes: Sequence[Any]) -> tuple[list[Write], list[Write], Iterable[int]]:
        """Return the writes for the record, those for the tables, and the first numbers of the blocks among them."""
        logged: list[Write] = []
        direct: list[Write] = []
        batch: NetEffect | None = None  # the effect of the first `known` logged writes; only a large Append needs it
        known = 0
        routes: dict[int, _Route] = {}  # by block, since a group commit can have several writes for one
        for write in writes:
            kind = type(write)
            if kind is SaveSession or (kind is Append and len(write.entries) < LARGE_APPEND_BYTES):
                logged.append(write)
            elif kind is Append:
                batch = batch or NetEffect()
                batch.add(one for one in logged[known:] if type(one) in _QUEUE_KINDS)
                known = len(logged)
                (logged if any(one.overrides(write) for one in (*self._effects, batch)) else direct).append(write)
            elif kind in _QUEUE_KINDS:
                logged.append(write)
                if (backlog := self._backlogs.get(write.session)) and backlog.size >= LONG_BACKLOG_BYTES:
                    direct.append(write)
            elif kind is SaveBlock or kind is RemoveBlock:
                to_log, to_table = routes[write.first] = routes.get(write.first) or self._route(write)
                if to_log:
                    logged.append(write)
                if to_table:
                    direct.append(write)
            else:
                (logged if kind in TAGS else direct).append(write)
        return logged, direct, routes

    def _route(self, write: SaveBlock | RemoveBlock) -> _Route:
        """Send a block's write to each place that has the block, and a new block to the place for its size."""
        first, checkpoint = write.first, self._checkpoint
        is_in_log = first in self._effect.blocks or (checkpoint is not None and first in checkpoint.blocks)
        is_in_table = first in self._table_blocks
        if is_in_log or is_in_table:
            return _Route(is_in_log, is_in_table)
        is_small = type(write) is SaveBlock and len(write.messages) < LARGE_BLOCK_BYTES
        return _Route(to_log=is_small, to_table=not is_small)

    def _commit(self, one: Commit, commit: Callable[[Commit], None]) -> None:
        commit(one)
        backlogs = self._backlogs
        for write in one.writes:
            if type(write) is Append:
                self._add_to_backlog(write.session, write.last, len(write.entries))
            elif type(write) is EndSession or (
                type(write) is Discard and write.session in backlogs and write.upto >= backlogs[write.session].last
            ):
                backlogs.pop(write.session, None)
            elif type(write) is SaveBlock:
                self._table_blocks.add(write.first)
            elif type(write) is RemoveBlock:
                self._table_blocks.discard(write.first)

    def _add_to_backlog(self, session: int, last: int, size: int) -> None:
        backlog = self._backlogs[session]
        backlog.last = max(backlog.last, last)
        backlog.size += SEGMENT_BYTES + size

    def _take_slice(self, budget: int) -> None:
        writes: list[Write] = []
        obsolete = 0
        for step, cost in self._steps:
            if isinstance(step, int):
                obsolete = step
            else:
                writes.append(step)
            if (budget := budget - cost) <= 0:
                break
        self._slice = Commit(writes, obsolete=obsolete)
        self._table_blocks.update(one.first for one in writes if type(one) is SaveBlock)
        if not (writes or obsolete):
            self._checkpoint = None


def _steps(effect: NetEffect, cuts: list[int], row_bytes: int) -> Iterator[tuple[Write | int, int]]:
    """Yield a checkpoint's writes, and then the numbers up to which records are deleted, each with its cost."""
    for write, rows, size in effect.writes():
        yield write, rows * row_bytes + size
    for number in cuts:
        yield number, SLICE_BYTES
