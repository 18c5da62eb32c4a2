"""The matcher: finds which of its share of the subscriptions match each publication.

It handles its lanes strictly in order: a batch meets exactly the subscription changes that came before it, and the
acknowledgement of a change is true of every batch handled after it. For each batch it answers every exit point that
the batch's runs name, with the hits of those runs and the bytes of the publications that have hits; without hits
the answer still moves its watermark there. Where everything is written to the output (`output.all`), one of the
matchers that a batch visits sends the bytes of all that is well-formed.

A publication's attributes are decoded here and nowhere else, so this is also where a malformed one is found; every
matcher finds the same, and the exit point tells the publisher.

A view change: there is one index for both epochs. A subscription is valid for a batch if this matcher owns its key
group in the batch's epoch and copy, so its validity interval need not be stored: while the index holds groups of which
that is not always true, hits are filtered by the owner of their group, and otherwise not at all.

    Prepare     groups may come and go (`transfer.py`)       -> Ready
    Switch      from every access point: the former epoch has been answered -> EpochDone
    Retire      groups that went are to be swept out; a leaver leaves -> Settled
    Abort       groups that came are to be swept out       -> Settled

Subscriptions that are to be swept out are leftovers (`leftovers.py`). They are removed a little at a time, which may go
on during later view changes. Meanwhile they give no hits and are not copied, and a newer change or copy of the same
subscription takes their place. If their key group comes back to this matcher they must be gone first: they are removed
at once, and until then this matcher is not Ready. All others are removed with the ticks between view changes.

Recover: batches and changes of earlier epochs are ignored. Subscriptions of key groups that it does not hold become
leftovers, and so do those of connection points that have died, unless the next incarnations open them again.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from cluster.config import Config
from cluster.index import BatchLimits, DecodedBatch, Index, Room, answer
from cluster.matcher.leftovers import Leftovers
from cluster.matcher.recent_attributes import RecentAttributes
from cluster.matcher.subscription_table import SubscriptionTable
from cluster.matcher.transfer import GroupTransfer
from cluster.messages import (
    CONNECTION_POINT,
    COORDINATOR_PEER,
    EXIT_POINT,
    MATCHER,
    Abort,
    Again,
    Applied,
    ApplyChanges,
    AskSeen,
    Batch,
    Commit,
    Drained,
    EpochDone,
    Event,
    Flush,
    GroupCopy,
    GroupMember,
    GroupsEnd,
    GroupsTaken,
    Install,
    Instruction,
    Mark,
    Message,
    Peer,
    Prepare,
    Received,
    Recover,
    Result,
    Retire,
    Run,
    SeenLately,
    Send,
    Settled,
    StreamEnd,
    SubscriptionChange,
    Switch,
    Tick,
    slot_of,
)
from cluster.messages.ids import SUBSCRIPTION_BITS
from cluster.metrics.busiest import Busiest
from cluster.view import View, key_group, view_of
from cluster.view.routing import teller_of

if TYPE_CHECKING:
    from cluster.index import Hits
    from cluster.index.answers import Columns

SWEEP_ENTRIES = 100
SWEEP_US = 9
"""Removed from the index in one step, and about what each costs; copying has the rest of `transfer.STEP_US`."""
SWEEP_BYTES = 300
"""A subscription counts as one more entry for every so many bytes of its normal form."""
TICK_ENTRIES = 200
"""Removed with each tick when nothing waits for it: 4,000 a second, which take a thirtieth of a core."""


class Matcher:
    """The machine; `index` is its share of the subscriptions."""

    def __init__(self, slot: int, incarnation: int, config: Config) -> None:
        del incarnation  # the lanes carry it
        self._slot = slot
        self._peer = Peer(MATCHER, slot)
        limits = config.client_limits
        self._limits = BatchLimits(limits.attributes, limits.name_bytes, limits.string_bytes)
        self._tells = config.output.all
        self.index = Index()
        self._rooms = (Room(), Room(), Room())  # for a batch, its hits, an answer; nothing stays there
        self.busiest = Busiest()
        self.recent_attributes = RecentAttributes()
        self.table = SubscriptionTable()
        self._members: dict[int, GroupMember] = {}  # the shared ones among the table's subscriptions
        self._view: View | None = None
        self._transfer: GroupTransfer | None = None
        self._unswitched: set[int] = set()  # access points of the present view that have not switched to the next
        self._removed: dict[int, int] = {}  # subscription -> the change that removed it, during a view change
        self._leftovers = Leftovers()
        self._recovered = 0  # the epoch of the last Recover; what is of an earlier one is void
        self._out: list[Instruction] = []
        self.counters = dict.fromkeys(
            ("publications", "batches", "hits", "matched", "rejected", "changes", "entries_copied", "bytes_copied"), 0
        )

    def handle(self, event: Event) -> list[Instruction]:
        """Take one event; return what to do about it, in order."""
        match event:
            case Received(peer, Batch() as batch):
                return self._match(peer, batch) if batch.epoch >= self._recovered else []
            case Received(peer, message):
                self._received(peer, message)
            case Drained(rested):
                if rested:
                    self._step()
            case Tick():
                if self._transfer is None and not self._leftovers.in_the_way:
                    self._sweep(TICK_ENTRIES)
            case _:
                pass
        out, self._out = self._out, []
        return out

    def gauges(self) -> dict[str, int]:
        """Return the counters, and what is held at the moment."""
        return self.counters | {
            "subscriptions": len(self.table) - len(self._leftovers),
            "subscription_bytes": self.table.form_bytes,
            "index_bytes": self.index.memory_bytes(),
        }

    def _received(self, peer: Peer, message: Message) -> None:
        transfer = self._transfer
        match message:
            case ApplyChanges(epoch):
                if epoch >= self._recovered:
                    self._apply_changes(peer, message)
            case Install():
                self._view = view_of(message)
            case Prepare():
                self._prepare(view_of(message))
            case Mark(epoch):
                if transfer is not None and transfer.after.epoch == epoch:
                    transfer.mark(peer.slot)
            case GroupCopy(epoch):
                if transfer is not None and transfer.after.epoch == epoch:
                    transfer.arrived(peer.slot, message)
            case GroupsEnd(epoch):
                if transfer is not None and transfer.after.epoch == epoch:
                    transfer.ended(peer.slot, message)
            case GroupsTaken(epoch, entries):
                if transfer is not None and transfer.after.epoch == epoch:
                    transfer.taken(peer.slot, entries)
            case Switch(epoch, ends):
                if transfer is not None and transfer.after.epoch == epoch:
                    self._switched(peer.slot, ends)
            case Commit(epoch):
                self._say_ended(epoch)
            case Retire(epoch):
                self._retire(epoch)
            case Abort(epoch):
                self._abort(epoch)
            case Recover():
                self._recover(message)
            case AskSeen():
                self._out.append(Send(peer, SeenLately(msgspec.msgpack.encode(self.recent_attributes.seen()))))
            case _:
                raise AssertionError(f"{self._peer} got {type(message).__name__} from {peer}")

    # Subscriptions -----------------------------------------------------------------------------------------------

    def _apply_changes(self, access_point: Peer, message: ApplyChanges) -> None:
        for change in message.changes:
            # An access point that has not heard Retire yet sends changes to the former owner as well.
            group = key_group(change.subscription)
            if self._owns(group, message.epoch):
                self._apply(change, group)
                if self._transfer is not None:
                    self._out += self._transfer.changed(access_point.slot, change, group)
        self.counters["changes"] += len(message.changes)
        answer: Message = Applied(message.connection_point, [change.change for change in message.changes])
        self._out.append(Send(access_point, answer))

    def _owns(self, group: int, epoch: int) -> bool:
        """Tell whether the key group is this matcher's in the present view or in the next.

        epoch: in which a change of that group was sent. One of an earlier epoch was for a former owner. If the group
        comes back now, other changes may have followed that one, of which this matcher was not told.
        """
        assert self._view is not None, "a subscription before a view"
        return self._view.holds(self._slot, group) or (
            self._transfer is not None and epoch >= self._view.epoch and self._transfer.after.holds(self._slot, group)
        )

    def _apply(self, change: SubscriptionChange, group: int) -> None:
        """Put a change into effect unless a newer one of its subscription, of this key group, was here before it."""
        subscription = change.subscription
        present = self.table.rows_of(group).get(subscription)
        if present is not None and subscription in self._leftovers.of(group):
            present = None
        known = present.change if present is not None else self._removed.get(subscription, -1)
        if change.change <= known:
            return
        self._leftovers.discard(group, subscription)
        if change.normal_form is None:
            self._take_out(group, subscription)
            if self._transfer is not None:
                self._removed[subscription] = change.change
        else:
            client = subscription >> SUBSCRIPTION_BITS
            self.index.add_encoded(subscription, change.normal_form, client)
            self.table.put(group, change)
            self._removed.pop(subscription, None)
            if change.member is None:
                self._members.pop(subscription, None)
            else:
                self._members[subscription] = change.member

    def _take_out(self, group: int, subscription: int) -> None:
        if self.table.remove(group, subscription):
            self.index.remove(subscription)
            self._members.pop(subscription, None)

    # A view change -----------------------------------------------------------------------------------------------

    def _prepare(self, view: View) -> None:
        assert self._view is not None, "a second view before a first"
        self._unswitched = set(self._view.access_points)
        self._transfer = GroupTransfer(self._slot, self._view, view, self.table, self._leftovers, self._apply)
        self._look_out()

    def _step(self) -> None:
        more = False
        swept_us = SWEEP_US * self._sweep(SWEEP_ENTRIES) if self._leftovers.in_the_way else 0
        if self._transfer is not None:
            instructions, more = self._transfer.step(swept_us)
            self._out += instructions
        if more or self._leftovers.in_the_way:
            self._out.append(Again(rest=True))

    def _sweep(self, most: int) -> int:
        """Remove leftover subscriptions until `most` entries are gone; return the number of entries removed.

        A large subscription counts as several entries: see SWEEP_BYTES.
        """
        entries = 0
        while entries < most and self._leftovers:
            before = self.table.form_bytes
            for group, (subscription,) in self._leftovers.take(1).items():
                self._take_out(group, subscription)
            entries += 1 + (before - self.table.form_bytes) // SWEEP_BYTES
        return entries

    def _look_out(self) -> None:
        """Find the leftovers that must go first: those in key groups of this matcher, in the present view or the
        next."""
        assert self._view is not None, "leftovers before a view"
        if self._leftovers:
            coming = () if self._transfer is None else self._transfer.sources
            self._leftovers.look_out([*self._view.groups_of(self._slot), *coming])

    def _switched(self, access_point: int, ends: list[tuple[int, int]]) -> None:
        assert self._view is not None, "a second view before a first"
        assert self._transfer is not None, "no next view"
        if access_point not in self._unswitched:
            return  # a newcomer, which has nothing of the former epoch
        self._unswitched.discard(access_point)
        if self._slot in self._view.matchers:
            self._out += [
                Send(Peer(EXIT_POINT, slot), StreamEnd(self._view.epoch, access_point, sequence))
                for slot, sequence in ends
            ]
        self._say_ended(self._transfer.after.epoch)

    def _say_ended(self, epoch: int) -> None:
        if not self._unswitched or (self._view is not None and self._view.epoch == epoch):
            self._out.append(Send(COORDINATOR_PEER, EpochDone(epoch)))

    def _retire(self, epoch: int) -> None:
        transfer = self._transfer
        if transfer is not None and transfer.after.epoch == epoch:
            self._view = transfer.after
            stays = self._slot in self._view.matchers
            self._forget_next(transfer.lost if stays else ())
        self._out.append(Send(COORDINATOR_PEER, Settled(epoch)))
        if self._view is not None and self._slot not in self._view.matchers:
            self._out.append(Flush())

    def _abort(self, epoch: int) -> None:
        transfer = self._transfer
        if transfer is not None and transfer.after.epoch == epoch:
            self._forget_next(transfer.sources)
        self._out.append(Send(COORDINATOR_PEER, Settled(epoch)))

    def _forget_next(self, foreign: Iterable[int]) -> None:
        """End the view change. foreign: key groups that are not this matcher's, whose subscriptions become
        leftovers."""
        assert self._transfer is not None, "no next view"
        self.counters["entries_copied"] += self._transfer.entries
        self.counters["bytes_copied"] += self._transfer.bytes
        self._transfer = None
        self._removed.clear()
        for group in foreign:
            self._leftovers.add(group, self.table.group(group))
        self._look_out()

    def _recover(self, message: Recover) -> None:
        """Begin anew with this view, and with those subscriptions of the table that belong to this matcher."""
        view = self._view = view_of(message)
        self._recovered = view.epoch
        self._transfer = None
        self._removed.clear()
        self._unswitched = set()
        dead = {slot for layer, slot in message.replaced if layer == CONNECTION_POINT}
        for group, is_held in enumerate(view.held_by(self._slot).tolist()):
            if not is_held:
                self._leftovers.add(group, self.table.group(group))
            elif dead:
                held = self.table.group(group)
                self._leftovers.add(group, [one for one in held if slot_of(one >> SUBSCRIPTION_BITS) in dead])
        self._look_out()
        if self._slot not in view.matchers:
            self._out.append(Flush())

    # Publications ------------------------------------------------------------------------------------------------

    def _only_mine(self, epoch: int, copy: int, hits: Hits) -> Hits:
        """Return the hits of subscriptions that this matcher owns in the epoch and copy; the index may hold others."""
        assert self._view is not None, "a publication before a view"
        view = self._view
        if epoch != view.epoch:
            assert self._transfer is not None, f"{self._peer} serves epoch {view.epoch}, a batch is of {epoch}"
            view = self._transfer.after
            assert epoch == view.epoch, f"{self._peer} serves {self._view.epoch} and {view.epoch}, not {epoch}"
        if (
            self._leftovers
            or (self._transfer is not None and self._transfer.mixes)
            or view.holds_more(self._slot, copy)
        ):
            return hits.owned(view.copies[copy].owners, self._slot)
        return hits

    def _match(self, access_point: Peer, batch: Batch) -> list[Instruction]:
        batch_room, hits_room, _ = self._rooms
        publications = DecodedBatch(batch.lengths, batch.payload, self._limits, batch_room)
        hits = self._only_mine(batch.epoch, batch.copy, self.index.match(publications, hits_room))
        self.busiest.sample(hits.ids())
        self.recent_attributes.sample(batch.lengths, batch.payload)
        if self._transfer is not None:
            self._transfer.matched(publications.count)
        counters = self.counters
        counters["batches"] += 1
        counters["publications"] += publications.count
        counters["hits"] += hits.count
        counters["rejected"] += len(publications.rejected)
        shown = self._tells and teller_of(batch.expect, batch.sequence) == self._slot
        members = self._members_among(hits) if self._members else None
        out: list[Instruction] = []
        for part in _parts(batch, publications):
            matched, found = self._answer(publications, hits, part.ranges, shown)
            counters["matched"] += matched
            result = Result(
                batch.epoch, batch.expect, access_point.slot, part.sequence, part.runs, part.rejected, *found, members
            )
            out.append(Send(Peer(EXIT_POINT, part.exit_point), result))
        return out

    def _members_among(self, hits: Hits) -> dict[int, GroupMember] | None:
        """Return the shared subscriptions that have hits; None if none has."""
        return {one: self._members[one] for one in sorted(self._members.keys() & hits.ids().tolist())} or None

    def _answer(self, publications: DecodedBatch, hits: Hits, ranges: list[int], shown: bool) -> tuple[int, Columns]:
        """Return how many publications in these ranges have hits, and the answer about them.

        shown: whether all that are well-formed go along.
        """
        return answer(publications, hits, ranges, SUBSCRIPTION_BITS, shown, self._rooms[2])


class _Part(NamedTuple):
    """The part of a batch that one exit point joins.

    sequence: the exit sequence of its first publication.
    ranges:   which publications of the batch are its own: the first and one after the last, for each stretch.
    rejected: (place among its publications, reason) of those that are not well-formed.
    """

    exit_point: int
    sequence: int
    runs: list[Run]
    ranges: list[int]
    rejected: list[tuple[int, str]]


def _parts(batch: Batch, publications: DecodedBatch) -> list[_Part]:
    """Return what each exit point joins, by its slot."""
    rejected = publications.rejected
    exit_points = set(batch.exit_points)
    if len(exit_points) == 1:
        return [_Part(batch.exit_points[0], batch.exit_sequences[0], batch.runs, [0, publications.count], rejected)]
    parts: dict[int, _Part] = {}
    counts = dict.fromkeys(exit_points, 0)
    at = next_rejected = 0
    for run, exit_point, sequence in zip(batch.runs, batch.exit_points, batch.exit_sequences, strict=True):
        part = parts.get(exit_point)
        if part is None:
            part = parts[exit_point] = _Part(exit_point, sequence, [], [], [])
        part.runs.append(run)
        part.ranges.extend((at, at + run.count))
        while next_rejected < len(rejected) and rejected[next_rejected][0] < at + run.count:
            place, reason = rejected[next_rejected]
            # Publications are counted through this exit point's runs alone.
            part.rejected.append((counts[exit_point] + place - at, reason))
            next_rejected += 1
        counts[exit_point] += run.count
        at += run.count
    return [parts[exit_point] for exit_point in sorted(parts)]
