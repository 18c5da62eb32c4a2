"""A fold as records for the disk, so that a reading changes few bytes there.

A record is (key, part, bytes). The first byte of its key says what it holds:

    HEAD      the rule, its clock and how much it has told
    ROW       part 0: the row of one key. Parts 1, 2, ...: the steps that the row has taken since
    WAITING   a reading of an `ordered` rule that the clock has not reached

A small row is written whole whenever it changes. A large one, such as a window of 10,000 values, would cost its whole
size for each reading. So only its steps are written (a reading, or a timer), and they are taken again when it is read.
It is written whole again when its steps are as large as the row, so the disk holds at most twice the state.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

import msgspec

from cluster.folding.fold import AnyRow, Fold, FoldChanges, FoldState, RowStep
from cluster.folding.keys import Key
from cluster.folding.rows import Arrival

HEAD, ROW, WAITING = b"h", b"r", b"w"
SMALL_ROW_BYTES = 512
"""A row up to this size is always written whole."""
STEPS_MOST = 1000
"""Steps behind one row; it bounds the time for reading the row."""

FoldRecord = tuple[bytes, int, bytes]

_encode = msgspec.msgpack.Encoder().encode
_head = msgspec.msgpack.Decoder(FoldState).decode
_row = msgspec.msgpack.Decoder(AnyRow).decode
_steps = msgspec.msgpack.Decoder(list[RowStep]).decode
_waiting = msgspec.msgpack.Decoder(tuple[int, Arrival]).decode


@dataclass(slots=True)
class _LargeRow:
    """How many more bytes and steps may follow a row on disk. part: the last one that was written."""

    bytes_left: int
    steps_left: int = STEPS_MOST
    part: int = 0


class FoldRecorder:
    """Turns the changes of one fold into records. At first everything counts as changed."""

    def __init__(self, fold: Fold) -> None:
        self._fold = fold
        self._changes = fold.changes = FoldChanges(dict.fromkeys(fold.rows), {one: at for at, one in fold.waiting()})
        self._large: dict[Key, _LargeRow] = {}
        self._head = b""

    def read(self, records: Iterable[FoldRecord]) -> None:
        """Put the fold into the state that these records hold; they are sorted by key and part.

        Raises: ValueError where they are of another rule, damaged, or in a format that this release does not know.
        """
        state = None
        steps: dict[Key, list[RowStep]] = {}
        for key, part, data in records:
            kind, name = key[:1], key[1:]
            if kind == HEAD:
                state = _head(data)
            elif state is None:
                raise ValueError("a fold's rows without its head")
            elif kind == WAITING:
                state.waiting.append(_waiting(data))
            elif part:
                steps.setdefault(name, []).extend(_steps(data))
            else:
                state.rows[name] = _row(data)
        if state is None or not steps.keys() <= state.rows.keys():
            raise ValueError("a record of the fold is missing")
        self._fold.resume(state, steps)
        self._changes.rows.clear()
        self._large = {name: _LargeRow(0, part=1) for name in steps}
        self.drop_steps()  # they were taken under the limit in the former head

    def drop_steps(self) -> None:
        """Have rows with steps written whole, as something else that their steps depend on has changed."""
        self._changes.rows.update(dict.fromkeys(self._large))

    def take(self) -> tuple[list[bytes], list[FoldRecord]]:
        """Return what has changed since the last call: keys whose records are removed first, and records to write."""
        removed: list[bytes] = []
        records: list[FoldRecord] = []
        head = _encode(self._fold.head())
        if head != self._head:
            self._head = head
            records.append((HEAD, 0, head))
        rows, changes = self._fold.rows, self._changes
        for key, steps in changes.rows.items():
            large = self._large.pop(key, None)
            if large is not None and steps is not None:
                data = _encode(steps)
                large.bytes_left -= len(data)
                large.steps_left -= len(steps)
                if large.bytes_left > 0 and large.steps_left >= 0:
                    large.part += 1
                    self._large[key] = large
                    records.append((ROW + key, large.part, data))
                    continue
            row = rows.get(key)
            if row is None or (large is not None and large.part):
                removed.append(ROW + key)
            if row is not None:
                data = _encode(row)
                records.append((ROW + key, 0, data))
                if len(data) > SMALL_ROW_BYTES:
                    self._large[key] = _LargeRow(len(data))
        for arrival, own_us in changes.waiting.items():
            key = WAITING + _encode((arrival.time_us, arrival.publisher, arrival.instance, arrival.sequence))
            if own_us is None:
                removed.append(key)
            else:
                records.append((key, 0, _encode((own_us, arrival))))
        changes.rows.clear()
        changes.waiting.clear()
        return removed, records
