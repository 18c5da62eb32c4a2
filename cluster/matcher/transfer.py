"""One matcher's side of moving key groups (hash buckets of subscriptions) between matchers during scaling.

The transfer is a Chandy-Lamport snapshot of the moving groups. The first Mark from any access point starts the copy. A
subscription change that arrives on a lane before that lane's Mark belongs to the snapshot, so the source applies and
forwards it. After its Mark, an access point sends changes to both owners. GroupsEnd follows the last Mark, with counts
and digests. Copies and changes may reach the target in any order: the newest change of a subscription wins, and
tombstones are kept until Retire or Abort.

A new matcher copy is filled in the same way, except that the source keeps its groups and may have several targets.

Each `step` does about STEP_US of work, and the matcher handles publications between steps. It then pauses for as long,
to leave processor time for other slices. At most WINDOW_ENTRIES entries are in flight to each target.

Sources: K. M. Chandy, L. Lamport: Distributed Snapshots, ACM TOCS 3(1), 1985; Megaphone, arXiv 1812.01371.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from hashlib import blake2b

import msgspec
import numpy as np

from cluster.matcher.leftovers import Leftovers
from cluster.matcher.subscription_table import SubscriptionTable
from cluster.messages import (
    COORDINATOR_PEER,
    MATCHER,
    Failed,
    GroupCopy,
    GroupsEnd,
    GroupsTaken,
    Instruction,
    Peer,
    Ready,
    Send,
    SubscriptionChange,
)
from cluster.view import View, key_groups
from cluster.view.assignment import group_moves
from cluster.wire.columns import U16, U32, U64, Column

STEP_US = 1000
"""The CPU time budget for one step, in microseconds, chosen so that a publication waits at most 2 ms."""
EARNED_US, EARNED_US_MOST = 4, 20_000
"""The extra transfer time granted per matched publication, and its maximum per step.

An overloaded matcher gets few steps. With a fixed budget it would hand over key groups slowest when it most needs
relief.
"""
LATE_US, LATE_SHARE, LATE_US_MOST = 10_000, 0.25, 50_000
"""If a step is more than LATE_US after the previous one, it gets this share of the excess instead, up to a maximum.

With heavy filters, a publication takes so much longer than EARNED_US that the transfer would get 3 % of the time.
"""
LATE_FACTOR = 25
"""That share is at most this many times the earned time, because a matcher with few publications was only idle."""
# Sending or applying (taking) a subscription costs about *_US microseconds, plus one for every *_BYTES_PER_US bytes.
SEND_US = 3
SEND_BYTES_PER_US = 100
TAKE_US = 7
TAKE_BYTES_PER_US = 10
WINDOW_ENTRIES = 4096
ACK_ENTRIES = 256
"""The number of subscriptions that are acknowledged at once. An acknowledgement costs as much as ten of them."""
CHUNK_ENTRIES = 256  # subscriptions per GroupCopy message

_ENCODER = msgspec.msgpack.Encoder()


@dataclass(slots=True)
class GroupTally:
    """The count and checksum of a key group's transferred subscriptions, which sender and receiver compare."""

    count: int = 0
    digest: int = 0


def _groups_of(entries: list[SubscriptionChange]) -> Column:
    return key_groups(np.array([entry.subscription for entry in entries], U64))


def _count(tallies: dict[int, GroupTally], entries: list[SubscriptionChange], groups: Column) -> None:
    """Add one message's subscriptions to the count and checksum of their key groups."""
    # Hash each stretch of entries with the same group: the groups [7, 7, 9] have the ends [2, 3].
    ends = [*(np.flatnonzero(groups[1:] != groups[:-1]) + 1).tolist(), len(entries)]
    first = 0
    for group, end in zip(groups[[end - 1 for end in ends]].tolist(), ends, strict=True):
        tally = tallies.setdefault(group, GroupTally())
        tally.count += end - first
        tally.digest ^= int.from_bytes(blake2b(_ENCODER.encode(entries[first:end]), digest_size=8).digest(), "little")
        first = end


@dataclass(slots=True)
class OutgoingGroups:
    """The progress of sending key groups to one target matcher."""

    groups: deque[int] = field(default_factory=deque)
    """The key groups whose subscriptions have not started to be sent."""
    current_group: int = 0
    """The key group being sent. `subscriptions` holds the ids of its subscriptions that are still to be sent."""
    subscriptions: deque[int] = field(default_factory=deque)
    tallies: dict[int, GroupTally] = field(default_factory=dict)
    in_flight: int = 0
    """Number of subscriptions sent but not yet acknowledged."""
    ended: bool = False  # whether GroupsEnd was sent

    @property
    def is_snapshot_sent(self) -> bool:
        """Whether the initial contents of all key groups have been sent. Later changes are forwarded separately."""
        return not self.groups and not self.subscriptions


@dataclass(slots=True)
class IncomingGroups:
    """The progress of receiving key groups from one source matcher."""

    entries: deque[tuple[SubscriptionChange, int]] = field(default_factory=deque)
    """Received subscriptions that are not yet in the index, each with its key group."""
    unacknowledged: int = 0
    """Number of received subscriptions that are applied, but not yet acknowledged to the sending matcher."""
    tallies: dict[int, GroupTally] = field(default_factory=dict)
    end: GroupsEnd | None = None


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
        self._earned_us = 0
        self._stepped_us = 0  # when the last step began, or 0
        self._departures: dict[int, OutgoingGroups] = {}  # by target matcher
        self._arrivals: dict[int, IncomingGroups] = {}  # by source matcher
        self.targets: dict[int, list[int]] = {}  # outgoing key group -> target matchers
        self.sources: dict[int, int] = {}  # incoming key group -> source matcher
        self.lost: list[int] = np.flatnonzero(view.held_by(slot) & ~after.held_by(slot)).tolist()  # key groups given up
        self.entries = self.bytes = 0  # totals received
        for group, source, target in group_moves(view.owners, after.owners):
            if source == slot:
                self.targets.setdefault(group, []).append(target)
                self._departures.setdefault(target, OutgoingGroups()).groups.append(group)
            elif target == slot:
                self.sources[group] = source
                self._arrivals.setdefault(source, IncomingGroups())

    @property
    def mixes(self) -> bool:
        """Whether this matcher gains or loses key groups in the transfer.

        If so, its index may hold subscriptions that it owns in only one of the two cluster views.
        """
        return bool(self.lost or self.sources)

    # Incoming messages

    def mark(self, access_point: int) -> None:
        """Handle an access point's snapshot marker (Mark). The first marker starts the transfer of subscriptions."""
        self._begun = True
        self._unmarked.discard(access_point)

    def awaits_mark(self, access_point: int) -> bool:
        return access_point in self._unmarked

    def changed(self, access_point: int, change: SubscriptionChange, group: int) -> list[Instruction]:
        """Return the messages that forward a subscription change to its key group's new owners.

        Nothing is forwarded before the copy starts, or after the access point's Mark, when it sends to both owners.
        """
        if not self._begun or not self.awaits_mark(access_point):
            return []
        return [self._send(target, [change]) for target in self.targets.get(group, ())]

    def arrived(self, source: int, message: GroupCopy) -> None:
        """Queue subscriptions received from another matcher, for `step` to apply."""
        arrival = self._arrivals[source]
        assert arrival.end is None, f"matcher {source} sends more after the end"
        groups = _groups_of(message.entries)
        arrival.entries.extend(zip(message.entries, groups.tolist(), strict=True))
        _count(arrival.tallies, message.entries, groups)
        self.bytes += sum([entry.size for entry in message.entries])
        self.entries += len(message.entries)

    def ended(self, source: int, message: GroupsEnd) -> None:
        """Record a sending matcher's last message in this transfer, which carries its checksums."""
        self._arrivals[source].end = message

    def taken(self, target: int, count: int) -> None:
        """Handle a receiving matcher's acknowledgement of `count` subscriptions, which frees send window space."""
        self._departures[target].in_flight -= count

    def matched(self, publications: int) -> None:
        """Give the next transfer step more processor time, in proportion to the publications just matched."""
        self._earned_us = min(self._earned_us + EARNED_US * publications, EARNED_US_MOST)

    # Transfer steps

    def step(self, spent_us: int = 0, now_us: int = 0) -> tuple[list[Instruction], bool]:
        """Send and apply subscriptions for a limited time. Return the messages to send, and whether more is ready.

        `spent_us` is the part of the step's budget that the caller has already used.
        """
        out: list[Instruction] = []
        late_us = now_us - (self._stepped_us or now_us) - LATE_US
        share_us = min(int(LATE_SHARE * late_us), LATE_FACTOR * self._earned_us, LATE_US_MOST)
        budget_us = STEP_US + max(self._earned_us, share_us) - spent_us
        self._earned_us, self._stepped_us = 0, now_us
        if self._begun:
            for target, departure in self._departures.items():
                budget_us = self._send_snapshot(target, departure, budget_us, out)
        for source, arrival in self._arrivals.items():
            budget_us = self._apply_received(source, arrival, budget_us, out)
        self._report_if_complete(out)
        return out, budget_us <= 0

    def _send_snapshot(self, target: int, departure: OutgoingGroups, budget_us: int, out: list[Instruction]) -> int:
        chunk: list[SubscriptionChange] = []
        rows = self._table.rows_of(departure.current_group)
        gone = self._leftovers.of(departure.current_group)
        while budget_us > 0 and departure.in_flight + len(chunk) < WINDOW_ENTRIES:
            if not departure.subscriptions:
                if not departure.groups:
                    break
                departure.current_group = departure.groups.popleft()
                rows = self._table.rows_of(departure.current_group)
                gone = self._leftovers.of(departure.current_group)
                departure.subscriptions.extend(rows)
                continue
            subscription = departure.subscriptions.popleft()
            row = rows.get(subscription)
            if row is None or subscription in gone:
                continue  # awaiting removal, or already removed by a change that the target also receives
            chunk.append(row)
            budget_us -= SEND_US + row.size // SEND_BYTES_PER_US
            if len(chunk) == CHUNK_ENTRIES:
                out.append(self._send(target, chunk))
                chunk = []
        if chunk:
            out.append(self._send(target, chunk))
        return budget_us

    def _send(self, target: int, entries: list[SubscriptionChange]) -> Instruction:
        departure = self._departures[target]
        _count(departure.tallies, entries, _groups_of(entries))
        departure.in_flight += len(entries)
        return Send(Peer(MATCHER, target), GroupCopy(self.after.epoch, entries))

    def _apply_received(self, source: int, arrival: IncomingGroups, budget_us: int, out: list[Instruction]) -> int:
        count = 0
        while budget_us > 0 and arrival.entries:
            entry, group = arrival.entries.popleft()
            self._apply(entry, group)
            budget_us -= TAKE_US + entry.size // TAKE_BYTES_PER_US
            count += 1
        arrival.unacknowledged += count
        if arrival.unacknowledged >= ACK_ENTRIES:
            out.append(Send(Peer(MATCHER, source), GroupsTaken(self.after.epoch, arrival.unacknowledged)))
            arrival.unacknowledged = 0
        return budget_us

    def _report_if_complete(self, out: list[Instruction]) -> None:
        """Send checksums to each finished receiver, and report readiness once all received data is verified."""
        if self._unmarked or self._reported or self._leftovers.urgent:
            return
        for target, departure in self._departures.items():
            if departure.is_snapshot_sent and not departure.ended:
                departure.ended = True
                out.append(Send(Peer(MATCHER, target), _end(self.after.epoch, departure.tallies)))
        if not all(departure.ended for departure in self._departures.values()):
            return
        if any(arrival.entries or arrival.end is None for arrival in self._arrivals.values()):
            return
        self._reported = True
        for source, arrival in self._arrivals.items():
            if _end(self.after.epoch, arrival.tallies) != arrival.end:
                reason = f"the subscriptions received from matcher {source} do not match its checksums"
                out.append(Send(COORDINATOR_PEER, Failed(self.after.epoch, reason)))
                return
        out.append(Send(COORDINATOR_PEER, Ready(self.after.epoch, self.entries, self.bytes)))


def _end(epoch: int, tallies: dict[int, GroupTally]) -> GroupsEnd:
    groups = sorted(tallies)
    return GroupsEnd(
        epoch,
        np.array(groups, U16).tobytes(),
        np.array([tallies[group].count for group in groups], U32).tobytes(),
        np.array([tallies[group].digest for group in groups], U64).tobytes(),
    )
