"""An in-memory model of the exit points' matched-output logs, for single-process clusters.

Appended rows survive the death of a slice, like a write to a file. They become durable when the cluster's driver calls
`sync`, after which the exit point receives Stored.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from heapq import merge
from itertools import count, islice

import msgspec

from cluster.exit_point.marks import WrittenMarks
from cluster.exit_point.matched import MatchedRow, lacks_payload, rows_of, stored_attributes
from cluster.exit_point.release_clock import ReleaseClock
from cluster.language import decode_normal, normal_matches
from cluster.messages import AppendOutput, CutOutput, OutputCut, PastRead, ReadPast, Stamp
from cluster.messages.matched import Matched
from cluster.rules.keys import publisher_bit
from cluster.wire.columns import UINT32, UINT64, pack

READ_ROWS = 256


@dataclass
class SlotRows:
    """The matched-output log of one exit point slot."""

    wall_us: Callable[[], int]
    clock: ReleaseClock = field(default_factory=ReleaseClock)
    rows: list[MatchedRow] = field(default_factory=list)
    """The rows written to this log. A row's index is its offset."""
    names: dict[int, str] = field(default_factory=dict)  # the client ids, by client number
    marks: WrittenMarks = field(default_factory=WrittenMarks)  # each publisher's last written sequence
    appended: int = 0
    """The serial number of the exit point's latest write to this log. It restarts with the exit point."""
    synced: int = 0
    """The serial number of the latest write that is durable."""
    wanted: int = 0
    """The serial number of the latest write that requested a sync."""
    full: bool = False
    """Set this to simulate a full disk."""
    durable: int = 0  # the number of rows that have been synced
    stamps: list[Stamp] = field(default_factory=list)  # of each row
    stale_epoch: int = 0  # as last reported to the exit point

    def append(self, asked: AppendOutput) -> bool:
        """Append rows to the log. Return False if the disk is full."""
        if self.full:
            return False
        self.keep(asked.matched)
        self.appended = asked.number
        if asked.sync:
            self.wanted = asked.number
        return True

    def keep(self, matched: Matched) -> None:
        """Add the rows of an output record, and advance each publisher's last written sequence number."""
        self.rows += rows_of(matched)
        self.stamps += [self.clock.stamp(matched.epoch, self.wall_us())] * matched.rows
        self.marks.add(matched)

    def sync(self) -> int | None:
        """Make all rows durable, and return the last write's serial number, or None if no write awaited a sync."""
        self.durable = len(self.rows)
        self.synced, waited = self.appended, self.wanted > self.synced
        return self.synced if waited else None

    def begin(self) -> None:
        """Reset the append counters, because the exit point has restarted."""
        self.appended = self.synced = self.wanted = self.stale_epoch = 0
        self.durable, self.clock = len(self.rows), ReleaseClock()


class MatchedDisk:
    """The matched-output logs of all exit point slots."""

    def __init__(self, *, keeps_payloads: bool = False) -> None:
        self._keeps_payloads = keeps_payloads
        self.slots: dict[int, SlotRows] = {}
        readings = count(1)
        self.wall_us: Callable[[int], int] = lambda slot: next(readings)
        """Returns the wall clock of an exit point. By default, all share one, which advances with each reading."""

    def slot(self, number: int) -> SlotRows:
        return self.slots.setdefault(number, SlotRows(lambda: self.wall_us(number)))

    def marks(self) -> WrittenMarks:
        """Return the last written sequence of each publisher, over all logs."""
        marks = WrittenMarks()
        for slot in self.slots.values():
            marks.merge(slot.marks)
        return marks

    def cut(self, slot: int, asked: CutOutput) -> OutputCut:
        """Return where an exit point's log ends, and those without an exit point if the instruction asks for them."""
        removed = [number for number in self.slots if asked.slots and number not in asked.slots]
        return OutputCut(asked.token, {number: len(self.slot(number).rows) for number in (slot, *removed)})

    def read(self, asked: ReadPast, count: int = READ_ROWS) -> PastRead:
        """Examine the next `count` rows in the order of their stamps, and return those that match."""
        form, offsets, batches = decode_normal(asked.normal_form), dict(asked.offsets), []
        ends = {slot: self._end(slot, asked) for slot in asked.end}
        logs = [
            [(self.slots[slot].stamps[offset], slot, offset) for offset in range(offsets.get(slot, 0), end)[:count]]
            for slot, end in ends.items()
        ]
        following = list(islice(merge(*logs), count))
        time_us, without_payload = 0, []
        for _, slot, offset in following:
            run, sequence, payload, _ = self.slots[slot].rows[offset]
            offsets[slot], time_us = offset + 1, run.time_us
            attributes = stored_attributes(payload, self._keeps_payloads)
            is_own = asked.buckets is None or asked.buckets & publisher_bit(run.publisher)
            if is_own and asked.since_us <= time_us < asked.before_us and normal_matches(form, attributes):
                payload = msgspec.msgpack.encode(attributes)
                numbers = pack(UINT32, [0]), pack(UINT64, [sequence]), pack(UINT32, [len(payload)])
                batches.append(([(run.publisher, run.instance, time_us)], *numbers, payload))
                without_payload.append((0,) if lacks_payload(run.publisher, attributes) else ())
        offsets = offsets if following else ends
        return PastRead(asked.reader, tuple(batches), offsets, time_us, end=ends, without_payload=(*without_payload,))

    def _end(self, slot: int, asked: ReadPast) -> int:
        end = asked.end[slot]
        while asked.until and end > asked.offsets.get(slot, 0) and self.slots[slot].stamps[end - 1] > asked.until:
            end -= 1
        return end
