"""The readings that an uplink has on disk: those that wait, and those that are numbered.

    take      a reading is stored raw, and waits
    number    it gets the next sequence number, on disk, before it is sent for the first time
    settle    the destination has acknowledged it, and it is deleted

The destination discards duplicates by (instance, sequence number), so a numbered reading can be sent any number of
times. It must never get another number, and its number must never go to another reading. A restored backup or a cloned
disk would reuse numbers, so each process first finishes the numbered readings, and then uses an instance of its own.

Two changes need no commit of their own, because a restart repeats them: settling, and passing a reading straight
through (`reservation.py`). Made outside a transaction, they are *deferred* until a transaction saves the state.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import msgspec

from cluster.uplink.dating import Dating, Now, Times
from cluster.uplink.reading import Reading
from cluster.uplink.store import Entry, Numbered, OutboxState, OutboxStore, Waiting, decode_entry

ROW_BYTES = 16
"""The space that a waiting reading takes on disk beyond its encoded size."""

_encode = msgspec.msgpack.Encoder().encode
_decode_state = msgspec.msgpack.Decoder(OutboxState).decode


class Outbox:
    """Keeps the store and the counters in step. Only the changes that can be deferred need no `transaction`."""

    def __init__(self, store: OutboxStore, boot_id: str, now: Now) -> None:
        self.store = store
        self._before = store.load("state") or _encode(OutboxState())  # the state at the start of the transaction
        self.state = _decode_state(self._before)
        self._saved = _decode_state(self._before)  # the state on disk
        self._saves_deferred = False
        self.dating = Dating(msgspec.msgpack.decode(store.load("times") or _encode(Times()), type=Times), boot_id, now)
        self.numbered = [one for one in store.numbered() if one.sequence > self.state.acknowledged]
        """The unacknowledged readings, with consecutive sequence numbers."""
        first: list[Numbered | Waiting] = [*self.numbered[:1], *store.waiting(0, count=1, limit_bytes=1)]
        self.dating.discard_before(min((decode_entry(one.entry).boot for one in first), default=self.dating.number))

    @property
    def running_us(self) -> int:
        return self.dating.times.running_us

    @property
    def has_deferred(self) -> bool:
        """Whether readings have been taken or settled since the state was saved."""
        return not self.is_mark_saved or self.state.acknowledged != self._saved.acknowledged

    @property
    def is_mark_saved(self) -> bool:
        """Whether the source may delete the readings up to `state.mark`."""
        return self.state.mark == self._saved.mark

    @property
    def must_save(self) -> bool:
        """Whether the current transaction will save the state."""
        return self._saves_deferred or self.dating.is_changed or _encode(self.state) != self._before

    @contextmanager
    def transaction(self, *, saves_deferred: bool = False) -> Iterator[None]:
        """Save the changes that the block makes, or undo them on disk and in memory. Raises DiskError.

        Args:
            saves_deferred: Save the deferred changes even if the block changes nothing.
        """
        self._before, numbered = _encode(self.state), self.numbered
        self._saves_deferred = saves_deferred and self.has_deferred
        try:
            with self.store.transaction():
                yield
                saved = self._save() if self.must_save else self._saved
        except BaseException:
            self.state, self.numbered = _decode_state(self._before), numbered
            raise
        self._saved, self.dating.is_changed = saved, False

    def _save(self) -> OutboxState:
        """Write the state and the numbered readings, and return a copy of the state."""
        state, saved = self.state, self._saved
        # The readings on disk come first in `numbered`, unless they are all settled.
        kept = 0
        if self.numbered and state.instance == saved.instance:
            kept = max(saved.last_sequence - state.acknowledged, 0)
        self.store.delete_numbered(state.acknowledged if kept else saved.last_sequence)
        if added := self.numbered[kept:]:
            self.store.add_numbered(added)
        self.store.save("state", encoded := _encode(state))
        self.store.save("times", _encode(self.dating.times))
        return _decode_state(encoded)

    def count(self, outcome: str, number: int = 1) -> None:
        if number:
            self.state.counts[outcome] = self.state.counts.get(outcome, 0) + number

    def count_loss(self, outcome: str, description: str, number: int = 1) -> None:
        """Count an outcome that the owner should know about."""
        if number:
            self.count(outcome, number)
            self.state.last_loss = (self.running_us, description)

    def add(self, entries: Sequence[Entry]) -> None:
        state = self.state
        rows = [
            Waiting(place, entry.reading.stored_key or None, _encode(entry))
            for place, entry in enumerate(entries, state.last_place + 1)
        ]
        self.store.append(rows)
        state.last_place += len(rows)
        state.waiting += len(rows)
        state.waiting_bytes += _size(rows)

    def delete(self, rows: Sequence[Waiting]) -> None:
        self.store.delete(row.place for row in rows)
        self.state.waiting -= len(rows)
        self.state.waiting_bytes -= _size(rows)

    def number(self, readings: Sequence[Numbered]) -> None:
        """Bind readings to the next sequence numbers, which they already carry."""
        if readings:
            assert readings[0].sequence == self.state.last_sequence + 1, "a gap in the sequence numbers"
            self.numbered = [*self.numbered, *readings]
            self.state.last_sequence = readings[-1].sequence

    def number_summaries(self, summaries: Sequence[Reading]) -> None:
        self.number_entries([_encode(Entry(one, boot=0, uptime_us=0, queued_us=self.running_us)) for one in summaries])

    def number_entries(self, entries: Sequence[bytes]) -> None:
        """Give the next sequence numbers to readings that have not waited."""
        self.number([Numbered(number, one, False) for number, one in enumerate(entries, self.state.last_sequence + 1)])

    def settle(self, upto: int) -> list[Numbered]:
        """Remove and return the numbered readings up to an acknowledged sequence number."""
        count = upto - self.state.acknowledged
        if count <= 0:
            return []
        settled, self.numbered = self.numbered[:count], self.numbered[count:]
        self.state.acknowledged = upto
        return settled

    def use_instance(self, instance: int) -> None:
        """Number further readings under a new publisher instance."""
        assert not self.numbered, "numbered readings must keep their instance"
        state = self.state
        state.instance, state.last_sequence, state.acknowledged = instance, 0, 0
        state.withdrawals = dict.fromkeys(state.withdrawals, 0)


def _size(rows: Sequence[Waiting]) -> int:
    return sum(len(row.entry) + ROW_BYTES for row in rows)
