"""Key groups move between matchers: one matcher's part in it, from Prepare to Retire or Abort.

It is a Chandy-Lamport snapshot of the groups that move. The first access point's Mark starts the copy. A change of a
moving subscription that comes on a lane whose Mark has not come belongs to the snapshot: it is applied here and sent
after it. Behind a Mark the access point itself sends changes to both owners. So with the last Mark all has been sent,
and GroupsEnd says how much it was. Copies, late changes and changes from access points may reach the new owner in
any order; the newer change of a subscription wins, and removals are remembered until Retire or Abort.

A new copy of the matchers is filled in the same way. The only differences are that the source keeps its groups, and
that one group may go to several targets.

Nothing here takes long: `step` works for STEP_US at a time, by the costs below, and the matcher answers publications
between two steps. After each it rests for as long, so that others have their part of the cores. A source has at most
WINDOW_ENTRIES on their way to one target.

Source: K. M. Chandy, L. Lamport: Distributed Snapshots, ACM TOCS 3(1), 1985; slices as in Megaphone, arXiv 1812.01371.
"""

from __future__ import annotations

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
"""What one step may cost, in about microseconds of one core, so that a publication waits no longer than 2 ms."""
EARNED_US, EARNED_US_MOST = 4, 20_000
"""What each publication adds to the next step, and all of them together. An overloaded matcher takes a step only after
a long turn of batches. With steps of a fixed size it would be slowest to hand over when it most needs the help."""
SEND_US = 3
SEND_BYTES_PER_US = 100
TAKE_US = 7
TAKE_BYTES_PER_US = 10
"""An entry, sent or taken; and one more for every so many bytes of its normal form. As measured, rounded up."""
WINDOW_ENTRIES = 4096
TELL_ENTRIES = 256
"""A source is told of so many at once; each time costs it as much as ten entries."""
CHUNK_ENTRIES = 256

_ENCODER = msgspec.msgpack.Encoder()


@dataclass(slots=True)
class GroupTally:
    """What went from one matcher to another in a key group, to be compared at the end: entries, and xor of digests."""

    count: int = 0
    digest: int = 0


def _groups_of(entries: list[SubscriptionChange]) -> Column:
    """Return the key group of each entry."""
    return key_groups(np.array([entry.subscription for entry in entries], U64))


def _count(tallies: dict[int, GroupTally], entries: list[SubscriptionChange], groups: Column) -> None:
    """Count what one message holds. Its entries of a group that follow one another have one digest, at both ends."""
    ends = [*(np.flatnonzero(groups[1:] != groups[:-1]) + 1).tolist(), len(entries)]
    first = 0
    for group, end in zip(groups[[end - 1 for end in ends]].tolist(), ends, strict=True):
        tally = tallies.setdefault(group, GroupTally())
        tally.count += end - first
        tally.digest ^= int.from_bytes(blake2b(_ENCODER.encode(entries[first:end]), digest_size=8).digest(), "little")
        first = end


@dataclass(slots=True)
class OutgoingGroups:
    """Key groups on their way to one matcher.

    groups:        not begun. walking: the one that is being sent, and `subscriptions` what is left of it.
    flight:        entries that were sent and are not in the target's index yet.
    ended:         whether GroupsEnd was sent.
    """

    groups: deque[int] = field(default_factory=deque)
    walking: int = 0
    subscriptions: deque[int] = field(default_factory=deque)
    tallies: dict[int, GroupTally] = field(default_factory=dict)
    flight: int = 0
    ended: bool = False

    @property
    def walked(self) -> bool:
        """Whether every subscription that was there when its group's turn came has been sent."""
        return not self.groups and not self.subscriptions


@dataclass(slots=True)
class IncomingGroups:
    """Key groups on their way here from one matcher.

    entries: have come and are not in the index yet, each with its key group.
    untold:  how many are in the index without the source having been told.
    end:     the source's GroupsEnd, None before it comes.
    """

    entries: deque[tuple[SubscriptionChange, int]] = field(default_factory=deque)
    untold: int = 0
    tallies: dict[int, GroupTally] = field(default_factory=dict)
    end: GroupsEnd | None = None


class GroupTransfer:
    """The part of the matcher `slot` in the change from `view` to `after`.

    leftovers: subscriptions of the table that the matcher does not own and does not send.
    apply:     puts an entry of a key group into the matcher's index and table, unless a newer one is there.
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
        self._unmarked = set(view.access_points)
        self._begun = False
        self._said = False
        self._earned_us = 0
        self._departures: dict[int, OutgoingGroups] = {}
        self._arrivals: dict[int, IncomingGroups] = {}
        self.targets: dict[int, list[int]] = {}  # group that is sent from here -> its new holders
        self.sources: dict[int, int] = {}  # group that comes -> the matcher that sends it
        self.lost: list[int] = np.flatnonzero(view.held_by(slot) & ~after.held_by(slot)).tolist()
        self.entries = self.bytes = 0  # taken
        self.sent_on = 0  # changes that belong to the snapshot and came after it had begun
        for group, source, target in group_moves(view.owners, after.owners):
            if source == slot:
                self.targets.setdefault(group, []).append(target)
                self._departures.setdefault(target, OutgoingGroups()).groups.append(group)
            elif target == slot:
                self.sources[group] = source
                self._arrivals.setdefault(source, IncomingGroups())

    @property
    def mixes(self) -> bool:
        """Whether the index may hold subscriptions that are this matcher's in one of the two views only."""
        return bool(self.lost or self.sources)

    # What comes --------------------------------------------------------------------------------------------------

    def mark(self, access_point: int) -> None:
        """Take an access point's Mark. The first one begins the copy; after it this access point tells both owners."""
        self._begun = True
        self._unmarked.discard(access_point)

    def changed(self, access_point: int, change: SubscriptionChange, group: int) -> list[Instruction]:
        """Return the messages that forward a change to the group's new holders; none if they get it another way.

        That is so before the copy has begun, and behind the access point's Mark.
        """
        if not self._begun or access_point not in self._unmarked:
            return []
        targets = self.targets.get(group, ())
        self.sent_on += bool(targets)
        return [self._send(target, [change]) for target in targets]

    def arrived(self, source: int, message: GroupCopy) -> None:
        """Keep entries that have come; `step` applies them."""
        arrival = self._arrivals[source]
        assert arrival.end is None, f"matcher {source} sends more after the end"
        groups = _groups_of(message.entries)
        arrival.entries.extend(zip(message.entries, groups.tolist(), strict=True))
        _count(arrival.tallies, message.entries, groups)
        self.bytes += sum([entry.size for entry in message.entries])
        self.entries += len(message.entries)

    def ended(self, source: int, message: GroupsEnd) -> None:
        """Take the GroupsEnd of a source: nothing more comes from it."""
        self._arrivals[source].end = message

    def taken(self, target: int, count: int) -> None:
        """Take note that so many entries are in the target's index, so that as many more may be sent."""
        self._departures[target].flight -= count

    def matched(self, publications: int) -> None:
        """Record that the matcher has handled a batch of this size."""
        self._earned_us = min(self._earned_us + EARNED_US * publications, EARNED_US_MOST)

    # What is done ------------------------------------------------------------------------------------------------

    def step(self, spent_us: int = 0) -> tuple[list[Instruction], bool]:
        """Work for a while; return what is to be sent, and whether there is more to do at once.

        spent_us: what else this step has cost already.
        """
        out: list[Instruction] = []
        left = STEP_US + self._earned_us - spent_us
        self._earned_us = 0
        if self._begun:
            for target, departure in self._departures.items():
                left = self._walk(target, departure, left, out)
        for source, arrival in self._arrivals.items():
            left = self._take(source, arrival, left, out)
        self._finish(out)
        return out, left <= 0

    def _walk(self, target: int, departure: OutgoingGroups, left: int, out: list[Instruction]) -> int:
        chunk: list[SubscriptionChange] = []
        rows = self._table.rows_of(departure.walking)
        gone = self._leftovers.of(departure.walking)
        while left > 0 and departure.flight + len(chunk) < WINDOW_ENTRIES:
            if not departure.subscriptions:
                if not departure.groups:
                    break
                departure.walking = departure.groups.popleft()
                rows = self._table.rows_of(departure.walking)
                gone = self._leftovers.of(departure.walking)
                departure.subscriptions.extend(rows)
                continue
            subscription = departure.subscriptions.popleft()
            row = rows.get(subscription)
            if row is None or subscription in gone:
                continue  # a leftover, or removed meanwhile, which the target hears as a change
            chunk.append(row)
            left -= SEND_US + row.size // SEND_BYTES_PER_US
            if len(chunk) == CHUNK_ENTRIES:
                out.append(self._send(target, chunk))
                chunk = []
        if chunk:
            out.append(self._send(target, chunk))
        return left

    def _send(self, target: int, entries: list[SubscriptionChange]) -> Instruction:
        departure = self._departures[target]
        _count(departure.tallies, entries, _groups_of(entries))
        departure.flight += len(entries)
        return Send(Peer(MATCHER, target), GroupCopy(self.after.epoch, entries))

    def _take(self, source: int, arrival: IncomingGroups, left: int, out: list[Instruction]) -> int:
        count = 0
        while left > 0 and arrival.entries:
            entry, group = arrival.entries.popleft()
            self._apply(entry, group)
            left -= TAKE_US + entry.size // TAKE_BYTES_PER_US
            count += 1
        arrival.untold += count
        if arrival.untold >= TELL_ENTRIES:
            out.append(Send(Peer(MATCHER, source), GroupsTaken(self.after.epoch, arrival.untold)))
            arrival.untold = 0
        return left

    def _finish(self, out: list[Instruction]) -> None:
        """Send GroupsEnd to each target that has everything, and Ready once all is sent, has come, and is as it was
        sent."""
        if self._unmarked or self._said or self._leftovers.in_the_way:
            return
        for target, departure in self._departures.items():
            if departure.walked and not departure.ended:
                departure.ended = True
                out.append(Send(Peer(MATCHER, target), _end(self.after.epoch, departure.tallies)))
        if not all(departure.ended for departure in self._departures.values()):
            return
        if any(arrival.entries or arrival.end is None for arrival in self._arrivals.values()):
            return
        self._said = True
        for source, arrival in self._arrivals.items():
            if _end(self.after.epoch, arrival.tallies) != arrival.end:
                reason = f"what came from matcher {source} is not what it says to have sent"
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
