"""Writes the folds of durable sessions to the slot's file, and reads them back.

What a fold has changed in a round goes into the journal's portion of that round. The same portion has what it told (in
the session's queue) and how far each publisher was taken (`Took`). A portion is on disk as a whole or not at all, and
the exit point hears Delivered only then. So after a crash each reading is either in the rows and recognised as a
double, or not in the rows and sent again.

Beside the fold's own records (`folding/records.py`) a subscription has one for its status, and one for each reading in
its backlog.
"""

from __future__ import annotations

from itertools import islice

import msgspec

from cluster.connection_point.journal import Journal, RemoveFold, SaveFold, SaveListening, Write
from cluster.connection_point.rules.folded_subscription import FoldedSubscription, FoldStatus
from cluster.folding.records import FoldRecord, FoldRecorder
from cluster.folding.rows import Arrival
from cluster.messages.ids import SESSION_MASK

STATUS, BACKLOG = b"s", b"b"
"""The first byte of a record's key."""
LISTENING_US = 5_000_000
"""The time of day is written at least this often while there are folds on disk. After a crash the pause counts from
there, so an alarm may come up to this much later."""

_encode = msgspec.msgpack.Encoder().encode
_status = msgspec.msgpack.Decoder(FoldStatus).decode
_arrival = msgspec.msgpack.Decoder(Arrival).decode


class FoldStore:
    """The folds that are on disk. count: how many. _listening_us, _saved_us: see `listens`; what the disk has of it."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._changed: dict[FoldedSubscription, None] = {}
        self.count = 0
        self._listening_us = self._saved_us = 0

    def changed(self, folded: FoldedSubscription) -> None:
        """Write a subscription's changes with the present portion, if its session is durable."""
        if folded.session.durable is not None and folded not in self._changed:
            self._changed[folded] = None
            self._journal.changed(self)

    def erase(self, folded: FoldedSubscription) -> None:
        """Remove a subscription's records. If it changes after this, all of it is written."""
        if folded.session.durable is not None:
            self._changed.pop(folded, None)
            folded.recorder, folded.saved_status, folded.saved_places = None, b"", range(0)
            self._journal.write(RemoveFold(folded.session.durable.number, folded.number))

    def listens(self, now_us: int) -> None:
        """Take note that readings can reach this connection point at this time of day."""
        self._listening_us = now_us
        if self.count and now_us - self._saved_us >= LISTENING_US:
            self._journal.changed(self)

    def read(self, folded: FoldedSubscription, records: list[FoldRecord]) -> None:
        """Put a new subscription into the state that its records hold. Raises ValueError if they cannot be read."""
        own: list[FoldRecord] = []
        backlog = folded.backlog
        for key, part, data in records:
            if key == STATUS:
                folded.resume(_status(data))
            elif key[:1] == BACKLOG:
                backlog.first = int.from_bytes(key[1:]) - len(backlog.readings)
                backlog.add(_arrival(data))
            else:
                own.append((key, part, data))
        folded.saved_places = range(backlog.first, backlog.first + len(backlog.readings))
        if folded.fold is not None:
            folded.recorder = FoldRecorder(folded.fold)
            folded.recorder.read(own)

    def gather(self) -> tuple[list[Write], None]:
        """Return what is to be written; see Journal."""
        changed, self._changed = self._changed, {}
        writes: list[Write] = [write for write in map(_changes, changed) if write.removed or write.records]
        if self._listening_us != self._saved_us:
            self._saved_us = self._listening_us
            writes.append(SaveListening(self._saved_us))
        return writes, None

    def on_disk(self, receipt: None) -> None:
        """Do nothing: what waits for the disk is in the sessions' queues."""


def _changes(folded: FoldedSubscription) -> SaveFold:
    """Return what has changed since the subscription was last written."""
    if folded.recorder is None and folded.fold is not None:
        folded.recorder = FoldRecorder(folded.fold)
    removed, records = ([], []) if folded.recorder is None else folded.recorder.take()
    status = _encode(folded.status())
    if status != folded.saved_status:
        folded.saved_status = status
        records.append((STATUS, 0, status))
    backlog, saved = folded.backlog, folded.saved_places
    if saved or backlog.readings:
        places = folded.saved_places = range(backlog.first, backlog.first + len(backlog.readings))
        removed += [_backlog_key(place) for place in range(saved.start, min(saved.stop, places.start))]
        newest_first = zip(reversed(places), reversed(backlog.readings), strict=True)
        new = islice(newest_first, places.stop - saved.stop)
        records += [(_backlog_key(place), 0, _encode(arrival)) for place, arrival in new]
    return SaveFold(folded.session.key & SESSION_MASK, folded.number, removed, records)


def _backlog_key(place: int) -> bytes:
    return BACKLOG + place.to_bytes(8)
