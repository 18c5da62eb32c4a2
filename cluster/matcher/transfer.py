"""One matcher's side of moving key groups (hash buckets of subscriptions) between matchers during scaling.

The transfer is a Chandy-Lamport snapshot of the moving groups. The first Mark from any access point starts the copy. A
subscription change that arrives on a lane before that lane's Mark belongs to the snapshot, so the source applies and
forwards it. After its Mark, an access point sends changes to both owners. GroupsEnd follows the last Mark, with a count
and a checksum. Copies and changes may reach the target in any order: the newest change of a subscription wins, and
tombstones are kept until Retire or Abort.

A new matcher copy is filled in the same way, except that the source keeps its groups and may have several targets.

The source encodes each chunk of subscriptions once, for all its targets, and waits for no reply. A target only queues
the chunks as they arrive, and decodes and indexes them in steps (`pace.py`). Its queue is smaller than the table that
it becomes. The source's buffers are bounded too, because it pauses while a lane to one of its `receivers` is congested.

Sources: K. M. Chandy, L. Lamport: Distributed Snapshots, ACM TOCS 3(1), 1985; Megaphone, arXiv 1812.01371.
"""

import zlib
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np

from cluster.matcher.leftovers import Leftovers
from cluster.matcher.subscription_table import SubscriptionTable
from cluster.messages import (
    COORDINATOR_PEER,
    MATCHER,
    Broadcast,
    Failed,
    GroupCopy,
    GroupsEnd,
    Instruction,
    Peer,
    Ready,
    Send,
    SubscriptionChange,
)
from cluster.view import View, key_groups
from cluster.view.assignment import group_moves
from cluster.wire.columns import U64

# Sending or applying (taking) a subscription costs about *_US microseconds, plus one for every *_BYTES_PER_US bytes.
SEND_US = 1
SEND_BYTES_PER_US = 200
TAKE_US = 5
TAKE_BYTES_PER_US = 50
CHUNK_US = 500
"""The cost of sending at which a GroupCopy message is full. That is at most 500 subscriptions, or about 100 kB."""


@dataclass(slots=True)
class Tally:
    """The count and the checksum of the subscriptions on one lane, which source and target compare."""

    entries: int = 0
    checksum: int = 0

    def add(self, entries: int, checksum: int) -> None:
        self.entries += entries
        self.checksum += checksum


@dataclass(slots=True)
class OutgoingGroups:
    """The key groups that have the same targets, as far as they are still to be sent."""

    targets: list[int]
    groups: deque[int] = field(default_factory=deque)
    entries: deque[SubscriptionChange] = field(default_factory=deque)
    """The rest of the key group that the last chunk has begun. The targets also get every later change to these."""
    statistics: bytes | None = None
    """The statistics of the source's index, until they have left with the first chunk."""


@dataclass(slots=True)
class IncomingGroups:
    """The progress of receiving key groups from one source matcher."""

    chunks: deque[GroupCopy] = field(default_factory=deque)
    entries: deque[tuple[SubscriptionChange, int]] = field(default_factory=deque)
    """The rest of the chunk that was decoded last, each subscription with its key group."""
    tally: Tally = field(default_factory=Tally)  # of the decoded chunks
    end: GroupsEnd | None = None

    @property
    def has_work(self) -> bool:
        return bool(self.chunks or self.entries)


class GroupTransfer:
    """Sends and receives one matcher's subscriptions when the cluster view changes from `view` to `after`.

    Args:
        leftovers: Subscriptions in the table that await removal and must not be sent.
        apply: Adds a received entry to the matcher's index and table, unless a newer one exists.
    """

    def __init__(
        self,
        slot: int,
        view: View,
        after: View,
        table: SubscriptionTable,
        leftovers: Leftovers,
        apply: Callable[[SubscriptionChange, int], None],
    ) -> None:
        self.after = after
        self._table = table
        self._leftovers = leftovers
        self._apply = apply
        self._unmarked = set(view.access_points)  # the access points whose Mark has not arrived
        self._begun = False  # whether any Mark has arrived
        self._reported = False  # whether Ready or Failed was sent
        self._sent: dict[int, Tally] = {}  # by target matcher, until GroupsEnd is sent
        self._arrivals: dict[int, IncomingGroups] = {}  # by source matcher
        self.targets: dict[int, list[int]] = {}  # outgoing key group -> target matchers
        self.sources: dict[int, int] = {}  # incoming key group -> source matcher
        self.lost: list[int] = np.flatnonzero(view.held_by(slot) & ~after.held_by(slot)).tolist()  # key groups given up
        self.entries = self.bytes = 0  # totals received
        for group, source, target in group_moves(view.owners, after.owners):
            if source == slot:
                self.targets.setdefault(group, []).append(target)
                if target not in self._sent:
                    self._sent[target] = Tally()
            elif target == slot:
                self.sources[group] = source
                if source not in self._arrivals:
                    self._arrivals[source] = IncomingGroups()
        self._departures = _by_targets(self.targets)  # those that have more to send, the next one first

    @property
    def mixes(self) -> bool:
        """Whether this matcher gains or loses key groups in the transfer.

        If so, its index may hold subscriptions that it owns in only one of the two cluster views.
        """
        return bool(self.lost or self.sources)

    @property
    def receivers(self) -> tuple[Peer, ...]:
        """The matchers to which this one has yet to send its last message."""
        return _peers(sorted(self._sent))

    @property
    def has_work(self) -> bool:
        """Whether `step` has subscriptions to send or to apply."""
        return bool(self._begun and self._departures) or any(one.has_work for one in self._arrivals.values())

    def begin_with(self, statistics: bytes | None) -> None:
        """Send the index's statistics with the first chunk to each target, which files the subscriptions by them."""
        for departure in self._departures:
            departure.statistics = statistics

    # Incoming messages

    def mark(self, access_point: int) -> None:
        """Handle an access point's snapshot marker (Mark). The first marker starts the transfer of subscriptions."""
        self._begun = True
        self._unmarked.discard(access_point)

    def awaits_mark(self, access_point: int) -> bool:
        return access_point in self._unmarked

    def changed(self, access_point: int, change: SubscriptionChange, group: int) -> list[Instruction]:
        """Return the message that forwards a subscription change to its key group's new owners, if one is needed.

        Nothing is forwarded before the copy starts, or after the access point's Mark, when it sends to both owners.
        """
        if not self._begun or not self.awaits_mark(access_point) or not self.targets.get(group):
            return []
        return [self._send(self.targets[group], [change])]

    def arrived(self, source: int, message: GroupCopy) -> None:
        """Queue subscriptions received from another matcher, for `step` to apply."""
        arrival = self._arrivals[source]
        assert arrival.end is None, f"matcher {source} sends more after the end"
        arrival.chunks.append(message)

    def ended(self, source: int, message: GroupsEnd) -> None:
        """Record a sending matcher's last message in this transfer, which carries its checksum."""
        self._arrivals[source].end = message

    # Transfer steps

    def step(self, budget_us: int, out: list[Instruction]) -> int:
        """Send and apply subscriptions for about this long, add the messages to `out`, and return the time left."""
        while budget_us > 0 and self._begun and self._departures:
            # The targets take turns, so that they all index at the same time.
            departure = self._departures.popleft()
            budget_us -= self._send_chunk(departure, min(budget_us, CHUNK_US), out)
            if departure.groups or departure.entries:
                self._departures.append(departure)
        for arrival in self._arrivals.values():
            budget_us = self._apply_received(arrival, budget_us)
        self._report_if_complete(out)
        return budget_us

    def _send_chunk(self, departure: OutgoingGroups, limit_us: int, out: list[Instruction]) -> int:
        """Send subscriptions until their cost reaches the limit, and return that cost."""
        chunk: list[SubscriptionChange] = []
        cost_us, groups, entries = 0, departure.groups, departure.entries
        while cost_us < limit_us and (entries or groups):
            if entries:
                chunk.append(entry := entries.popleft())
                cost_us += SEND_US + entry.size // SEND_BYTES_PER_US
            else:
                rows, gone = self._table.rows_of(group := groups.popleft()), self._leftovers.of(group)
                entries.extend([row for one, row in rows.items() if one not in gone] if gone else rows.values())
        if chunk:
            out.append(self._send(departure.targets, chunk, departure.statistics))
            departure.statistics = None
        return cost_us

    def _send(
        self, targets: list[int], entries: list[SubscriptionChange], statistics: bytes | None = None
    ) -> Instruction:
        message = GroupCopy.of(self.after.epoch, entries, statistics)
        checksum = zlib.crc32(message.encoded_entries)
        for target in targets:
            self._sent[target].add(len(entries), checksum)
        return Broadcast(_peers(targets), message)

    def _apply_received(self, arrival: IncomingGroups, budget_us: int) -> int:
        entries, apply = arrival.entries, self._apply
        while budget_us > 0 and (entries or arrival.chunks):
            if entries:
                entry, group = entries.popleft()
                apply(entry, group)
                self.entries += 1
                self.bytes += (size := entry.size)
                budget_us -= TAKE_US + size // TAKE_BYTES_PER_US
            else:
                self._decode_chunk(arrival)
        return budget_us

    def _decode_chunk(self, arrival: IncomingGroups) -> None:
        chunk = arrival.chunks.popleft()
        entries = chunk.entries()
        arrival.tally.add(len(entries), zlib.crc32(chunk.encoded_entries))
        groups = key_groups(np.array([entry.subscription for entry in entries], U64))
        arrival.entries.extend(zip(entries, groups.tolist(), strict=True))

    def _report_if_complete(self, out: list[Instruction]) -> None:
        """Send each target its checksum once all is sent, and report readiness once all received data is verified."""
        if self._unmarked or self._departures or self._reported or self._leftovers.urgent:
            return
        out += [Send(Peer(MATCHER, target), self._end(tally)) for target, tally in self._sent.items()]
        self._sent.clear()
        if any(arrival.has_work or arrival.end is None for arrival in self._arrivals.values()):
            return
        self._reported = True
        for source, arrival in self._arrivals.items():
            if self._end(arrival.tally) != arrival.end:
                reason = f"the subscriptions received from matcher {source} do not match its checksum"
                out.append(Send(COORDINATOR_PEER, Failed(self.after.epoch, reason)))
                return
        out.append(Send(COORDINATOR_PEER, Ready(self.after.epoch, self.entries, self.bytes)))

    def _end(self, tally: Tally) -> GroupsEnd:
        return GroupsEnd(self.after.epoch, tally.entries, tally.checksum)


def _by_targets(targets: dict[int, list[int]]) -> deque[OutgoingGroups]:
    groups: dict[tuple[int, ...], deque[int]] = defaultdict(deque)
    for group, slots in targets.items():
        groups[tuple(slots)].append(group)
    return deque(OutgoingGroups(list(slots), some) for slots, some in groups.items())


def _peers(slots: list[int]) -> tuple[Peer, ...]:
    return tuple(Peer(MATCHER, slot) for slot in slots)
