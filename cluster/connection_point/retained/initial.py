"""Selects the retained messages for a new subscription. Each is delivered once, before any live notification.

Once the matchers have the subscription, its connection point queries all connection points, including itself. Earlier
publications are in the results and later ones are matched live, so there is no gap. Results arrive in pages sorted by
(publisher, instance, sequence), and are merged here. When connection points join or leave, all are queried again from
the merge position, because publications may have moved.

While one publication replaces another (`replacing.py`), the results may contain both, in either order. The older one is
never delivered after the newer one. This requires tracking only versions whose replacement may be incomplete.
Nor does an older one arrive live after the newer one was in the results (`in_flight.py`).

A publication can be both in the results and matched live. If the live copy arrives first, that publication and the
publisher's later ones are skipped in the results. If the result is delivered first, `admits` drops the live copy. A
*settled* publication, one that is fully delivered, has no live copy in flight, so it is not tracked. Retransmissions
can have gaps, whose results are not skipped (`retransmissions.py`).

A durable session persists the merge position and the deduplication state with its queue (`durable/`).
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from types import MappingProxyType

import msgspec
import numpy as np

from cluster.conditions.asking import is_unasked_change
from cluster.config import ClientLimits
from cluster.connection_point.queue.chunk import Chunk
from cluster.connection_point.retained.retransmissions import Retransmissions
from cluster.connection_point.retained.store import OVERHEAD_BYTES, EntryId, id_of
from cluster.language import decode_normal, normal_matches
from cluster.messages import RetainedPublication
from cluster.wire import columns
from cluster.wire.frames import NotifyValid
from cluster.wire.split import is_split, publications_of, reading_count

Origin = tuple[str, int]
"""(publisher, instance), where the instance identifies one run of the publisher's program."""

WAIT_MS = 3_000
"""How long a search waits for publications that are in flight (`in_flight.py`).

It exceeds the default `timing.machine_lost_ms`, so that a recovery starts before a lost one counts as delivered.
"""


class PartialAnswer(msgspec.Struct):
    """The progress of a paginated search for retained messages at one connection point."""

    after: EntryId | None
    """The id after which the next page starts."""
    buffer: deque[RetainedPublication] = msgspec.field(default_factory=deque)
    ended: bool = False  # whether the last page has arrived
    query: int | None = None
    """The id of the pending request, if any."""
    waited_ms: int = 0
    """How long the pages so far have waited for publications in flight."""
    is_new: bool = False  # whether `Initial.new_keyed_results` has yet to return the buffered page


class Initial:
    """The merge and deduplication state for delivering retained messages to one new subscription."""

    def __init__(self, number: int, normal_form: bytes) -> None:
        self.number = number
        self.normal_form = normal_form
        self.upto: EntryId | None = None
        """All retained messages up to this (publisher, instance, sequence) have been processed."""
        self.asking = False  # whether the search has started
        self.queued_before = 0
        """The session's queue up to this position was matched before the search started."""
        self.live_has_gaps = False
        """Whether the subscription may have missed live publications, so that no result is skipped in their favour."""
        self.parts: dict[int, PartialAnswer] = {}  # by the connection point's slot
        self._is_complete = False  # whether the delivery is complete, so that the search cannot restart
        self.live_from: dict[Origin, int] = {}  # the first sequence that arrived live; set by `came_live`
        self.retransmitted: dict[Origin, Retransmissions] = {}
        self._given: dict[Origin, set[int]] = {}  # the delivered sequences that may still arrive live
        self._floors: dict[int, int] = {}  # by slot, the version below which all replacements are complete
        self._newest: dict[str, int] = {}  # by replacing key, the highest version delivered

    def ask(self, slots: Iterable[int], floors: Mapping[int, int] = MappingProxyType({})) -> None:
        """Start or restart the search at these connection points, continuing after `upto`."""
        self.asking = True
        self._floors = dict(floors)
        self.parts = {slot: PartialAnswer(self.upto) for slot in slots}
        assert self.parts, "nobody to ask"

    def pages_to_request(self) -> list[tuple[int, PartialAnswer]]:
        """Return (slot, progress) for each connection point whose next page should be requested."""
        return [
            (slot, part)
            for slot, part in self.parts.items()
            if not part.buffer and not part.ended and part.query is None
        ]

    def wait_after(self, part: PartialAnswer) -> EntryId | None:
        """Return the id after which the next page must wait for publications in flight; None if it must not wait."""
        if part.waited_ms >= WAIT_MS:
            return None
        if (after := part.after) is None:
            return "", 0, 0  # below every id
        # `take` skips the rest of a publisher that already arrives live. Waiting for it would keep the search behind a
        # fast publisher for ever.
        publisher, instance, _ = after
        skips_rest = self._is_live_at(after) and (publisher, instance) not in self.retransmitted
        return (publisher, instance, 1 << 63) if skips_rest else after  # above every sequence

    def _is_live_at(self, entry_id: EntryId) -> bool:
        """Return whether live delivery from this publisher began at or before this sequence, and has not paused."""
        publisher, instance, sequence = entry_id
        return not self.live_has_gaps and self.live_from.get((publisher, instance), sequence + 1) <= sequence

    def _arrives_live(self, result: RetainedPublication) -> bool:
        if not self.live_from or not self._is_live_at(id_of(result)):
            return False
        origin = result.publisher, result.instance
        retransmitted = self.retransmitted.get(origin)
        return retransmitted is None or not (retransmitted.is_gap(result) or self.drops(origin, result.sequence))

    def supersede(self) -> bool:
        """Drop the live matches that must not follow a buffered result which fills a gap. Return whether any are new.

        The caller must remove those that are already queued, for which `drops` is now true.
        """
        has_more = False
        for result in (one for part in self.parts.values() for one in part.buffer if one.key):
            origin = result.publisher, result.instance
            retransmitted = self.retransmitted.get(origin)
            if retransmitted is None or not (self._is_live_at(id_of(result)) and retransmitted.is_gap(result)):
                continue
            if superseded := retransmitted.superseded_by(result).difference(self._given.get(origin, ())):
                self._given.setdefault(origin, set()).update(superseded)
                has_more = True
        return has_more

    def queries(self) -> list[int]:
        """Return the ids of the pending requests for pages of retained messages."""
        return [part.query for part in self.parts.values() if part.query is not None]

    def add_page(self, slot: int, page: list[RetainedPublication], upto: EntryId | None, *, ended: bool) -> None:
        """Buffer a page of retained messages from a connection point."""
        part = self.parts[slot]
        part.query = None
        part.buffer.extend(page)
        part.after = upto
        part.ended = ended
        part.is_new = True

    def new_keyed_results(self) -> list[RetainedPublication]:
        """Return the results with a key that have been found since the last call, except those that arrive live."""
        results: list[RetainedPublication] = []
        for part in self.parts.values():
            if part.is_new or self.retransmitted:  # retransmissions can turn a buffered result into a gap
                part.is_new = False
                results += [one for one in part.buffer if one.key and not self._arrives_live(one)]
        return results

    @property
    def is_exhausted(self) -> bool:
        """Whether all matching retained messages have been received and consumed."""
        for part in self.parts.values():
            if part.buffer or not part.ended:
                return False
        return self.asking

    @property
    def needs_page(self) -> bool:
        """Whether the merge needs another page from some connection point before it can continue."""
        for part in self.parts.values():  # noqa: SIM110 - twice as fast as `any`
            if not part.buffer and not part.ended:
                return True
        return False

    def buffered(self) -> tuple[int, int]:
        """Return the number of the results that are buffered, and the bytes of their payloads."""
        sizes = [len(one.payload) for part in self.parts.values() for one in part.buffer]
        return len(sizes), sum(sizes)

    def take(
        self,
        most: int,
        most_bytes: int,
        wanted: Callable[[RetainedPublication], bool] | None = None,
        takes_original: Callable[[bytes], bool] | None = None,
        string_bytes: int = ClientLimits().string_bytes,
    ) -> tuple[list[RetainedPublication], list[RetainedPublication]]:
        """Return the next retained messages to deliver, and those skipped because they also arrive live.

        Args:
            wanted: A final filter. A publication that it rejects may still be delivered live.
            takes_original: Whether a split message is delivered whole. Otherwise its matching readings are delivered.
            string_bytes: The limit for an attribute of such a reading.
        """
        chosen: list[RetainedPublication] = []
        skipped: list[RetainedPublication] = []
        parts = self.parts.values()
        while len(chosen) < most and most_bytes > 0:
            heads = [part.buffer[0] for part in parts if part.buffer]
            # A connection point whose next page is missing may hold a smaller id than all of these.
            if not heads or (len(heads) < len(parts) and self.needs_page):
                break
            first = heads[0] if len(heads) == 1 else min(heads, key=id_of)
            entry_id = id_of(first)
            readings = 1
            if is_split(first.payload):
                if takes_original is None or not takes_original(first.payload):
                    # The readings have their own, smaller ids, so the smallest head must be chosen again.
                    self._separate(entry_id, string_bytes)
                    continue
                readings = reading_count(first.payload)
            first, is_contested = self._pop_copies(entry_id, first)
            self.upto = entry_id  # even if it is skipped below, or a restarted search would return it again
            # A version that is older than one already seen for its replacing key has been replaced, although its
            # connection point had not deleted it yet.
            if first.key:
                if first.version < self._newest.get(first.key, 0):
                    continue
                if is_contested:
                    self._newest[first.key] = first.version
            if self._arrives_live(first) and not is_unasked_change(self.normal_form, first.publisher, first.payload):
                if (retransmitted := self.retransmitted.get(entry_id[:2])) is not None:
                    retransmitted.rely_on(first)
                skipped.append(first)
                continue
            if wanted is not None and not wanted(first):
                continue
            # A live copy may still be in flight. Record the sequences, one for each reading, so that `admits` drops it.
            # The same goes for the values that it has replaced.
            if not first.settled:
                publisher, instance, last = entry_id
                sequences = range(last + 1 - readings, last + 1)
                self._given.setdefault((publisher, instance), set()).update(sequences, first.older)
            chosen.append(first)
            most_bytes -= len(first.payload) + len(first.publisher) + OVERHEAD_BYTES
        return chosen, skipped

    def _pop_copies(self, entry_id: EntryId, head: RetainedPublication) -> tuple[RetainedPublication, bool]:
        """Remove a publication from all buffers. After a retransmission or during a handover, two can have it.

        Return a settled copy if there is one, and whether the results may also hold a version that it has replaced.
        """
        is_contested = False
        for slot, part in self.parts.items():
            if part.buffer and id_of(part.buffer[0]) == entry_id:
                copy = part.buffer.popleft()
                is_contested = is_contested or copy.version >= self._floors.get(slot, 0)
                if copy.settled and not head.settled:
                    head = copy
        return head, is_contested

    def _separate(self, entry_id: EntryId, string_bytes: int) -> None:
        """Replace the split message at the head of the buffers by those of its matching readings that are still due."""
        form = decode_normal(self.normal_form)
        buffers = [part.buffer for part in self.parts.values() if part.buffer and id_of(part.buffer[0]) == entry_id]
        for buffer in buffers:
            message = buffer.popleft()
            for before, payload in enumerate(reversed(publications_of(message.payload, string_bytes))):
                reading = msgspec.structs.replace(message, sequence=message.sequence - before, payload=payload)
                is_due = self.upto is None or id_of(reading) > self.upto  # a restarted search finds the message again
                if is_due and normal_matches(form, msgspec.msgpack.decode(payload)):
                    buffer.appendleft(reading)

    # Restoring after a restart -------------------------------------------------------------------------------------

    def given(self) -> list[tuple[str, int, list[int]]]:
        """Return (publisher, instance, sequences) of the delivered messages that may arrive again live."""
        return [(*origin, sorted(sequences)) for origin, sequences in self._given.items()]

    def unsettled(self) -> list[tuple[int, str, int, int]]:
        """Return the same as `given`, as (subscription number, publisher, instance, sequence)."""
        return [(self.number, *origin, one) for origin, sequences in self._given.items() for one in sequences]

    def resume(self, given: Iterable[tuple[str, int, list[int]]]) -> None:
        """After a restart, restore the list of delivered retained messages that may still arrive live."""
        for publisher, instance, sequences in given:
            self._given[publisher, instance] = set(sequences)

    def came_live(self, origin: Origin, sequence: int) -> None:
        """Record a live notification received before a restart. Call this in each publisher's sequence order."""
        self.live_from.setdefault(origin, sequence)

    def end(self) -> None:
        """Record that the delivery of retained messages finished before a restart."""
        self.asking = self._is_complete = True
        self.parts = {}

    # Live notifications --------------------------------------------------------------------------------------------

    def drops(self, origin: Origin, sequence: int) -> bool:
        """Return whether a retained message stands in for this live notification, as itself or as a newer value."""
        return sequence in self._given.get(origin, ())

    def admits(self, origin: Origin, sequence: int) -> bool:
        """Return False for a live notification that was already delivered as a retained message.

        Call this in each publisher's sequence order.
        """
        if self.drops(origin, sequence):
            return False
        if not self._is_complete:  # not `is_exhausted`: a view change can restart the search until `prune` is called
            self.live_from.setdefault(origin, sequence)
        return True

    def prune(self, last_live: Callable[[Origin], int]) -> bool:
        """Stop tracking the retained messages that can no longer arrive live; return whether any remain.

        Call this only after initial delivery has finished. `last_live` returns an origin's last live sequence.
        """
        self._is_complete = True
        self.retransmitted.clear()
        for origin in list(self._given):
            last = last_live(origin)
            left = {sequence for sequence in self._given[origin] if sequence > last}
            if left:
                self._given[origin] = left
            else:
                del self._given[origin]
        return bool(self._given)


def admitted(chunk: Chunk, initials: dict[int, Initial]) -> Chunk:
    """Return the live notifications without the matches already delivered as retained messages."""
    runs = columns.unpack(columns.UINT32, chunk.run)
    sequences = columns.unpack(columns.UINT64, chunk.sequence)
    matches = columns.unpack(columns.UINT32, chunk.matches)
    numbers = columns.unpack(columns.UINT32, chunk.numbers)
    kept = [True] * len(numbers)
    offset = 0
    for run, sequence, count in zip(runs, sequences, matches, strict=True):
        origin = chunk.runs[run][:2]
        for hit in range(offset, offset + count):
            initial = initials.get(numbers[hit])
            if initial is not None and not initial.admits(origin, sequence):
                kept[hit] = False
        offset += count
    return chunk if all(kept) else chunk.with_hits(np.array(kept))


def frame_of(number: int, publications: list[RetainedPublication], *, last: bool) -> NotifyValid:
    """Build the frame that delivers retained messages to the subscription with this number."""
    runs: dict[tuple[str, int, int], int] = {}
    run = sequence = lengths = b""  # a frame has a few hundred publications at most, and usually one
    payloads = []
    for one in publications:
        run += runs.setdefault((one.publisher, one.instance, one.time_us), len(runs)).to_bytes(4, "little")
        sequence += one.sequence.to_bytes(8, "little")
        lengths += len(one.payload).to_bytes(4, "little")
        payloads.append(one.payload)
    return NotifyValid(number, last, list(runs), run, sequence, lengths, b"".join(payloads))
