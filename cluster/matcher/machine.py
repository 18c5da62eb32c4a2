"""The matcher's state machine, which matches publications against its share of the subscriptions.

Each lane is processed strictly in order, so a batch sees exactly the subscription changes that preceded it, and an
acknowledged change applies to every later batch. For each batch the matcher sends a result to every exit point that the
batch's runs name, with the hits and the payloads of the matching publications. An empty result still advances the exit
point's watermark. With `output.all`, one matcher per batch sends the payloads of all well-formed publications.

A costly batch is answered in parts, with the rest put back into its lane (`wire/parts.py`).

Matchers decode the attributes, so they detect malformed publications. The exit point then notifies the publisher.

During a view change one index serves both epochs. A subscription applies to a batch if this matcher owns its key group
in the batch's epoch and copy. Hits are filtered by owner only while the index holds other groups too.

    Prepare     transfer key groups (`transfer.py`)                                 -> Ready
    Switch      from every access point: the old epoch is fully answered            -> EpochDone
    Retire      schedule the removal of departed groups; a removed matcher stops    -> Settled
    Abort       schedule the removal of received groups                             -> Settled

Subscriptions awaiting removal (`leftovers.py`) produce no hits and are not copied, and a newer change or copy replaces
them. They are removed in background steps (`pace.py`). If their key group returns, Ready waits for their removal.

After Recover, batches and changes from earlier epochs are ignored. Subscriptions become leftovers if the matcher does
not hold their key group, or if their connection point died and its successor does not reopen them.
"""

from collections.abc import Iterable
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from cluster.config import Config
from cluster.helpers import fast_paths
from cluster.helpers.deadlines import Deadline, soon_if
from cluster.helpers.part_budget import PartBudget
from cluster.index import BatchLimits, DecodedBatch, Index, ReusableBuffer, answer, joined
from cluster.matcher.divided import DividedSubscriptions
from cluster.matcher.leftovers import Leftovers
from cluster.matcher.pace import BackgroundPace
from cluster.matcher.recent_attributes import RecentAttributes
from cluster.matcher.subscription_table import SubscriptionTable
from cluster.matcher.transfer import GroupTransfer
from cluster.messages import (
    CONNECTION_POINT,
    COORDINATOR_PEER,
    EXIT_POINT,
    MATCHER,
    Abort,
    Applied,
    ApplyChanges,
    AskSeen,
    Batch,
    Commit,
    CutBarrier,
    EpochDone,
    Event,
    Flush,
    GroupCopy,
    GroupMember,
    GroupsEnd,
    Install,
    Instruction,
    Mark,
    Message,
    Peer,
    Prepare,
    PutBack,
    Received,
    Recover,
    Result,
    Retire,
    RoundEnded,
    Run,
    SeenLately,
    Send,
    Settled,
    StreamEnd,
    SubscriptionChange,
    Switch,
    Tick,
    Timed,
    slot_of,
)
from cluster.messages.ids import SUBSCRIPTION_BITS
from cluster.metrics.busiest import Busiest
from cluster.view import View, key_group, view_of
from cluster.view.routing import end_sender_of, unmatched_sender_of
from cluster.wire.columns import u32
from cluster.wire.parts import boundary, divide_batch

if TYPE_CHECKING:
    from cluster.index import Hits
    from cluster.index.answers import Columns

SWEEP_US = 5
"""The approximate time, in microseconds, to remove a subscription with a small filter from the index."""
SWEEP_BYTES_PER_US = 50
"""The number of bytes of a filter that add a microsecond to its removal."""


class Matcher:
    """The state machine of one matcher. `index` holds its share of the subscriptions."""

    def __init__(self, slot: int, incarnation: int, config: Config) -> None:
        del incarnation  # the lanes track the incarnation
        self._slot = slot
        self._peer = Peer(MATCHER, slot)
        limits = config.client_limits
        self._limits = BatchLimits(limits.attributes, limits.name_bytes, limits.string_bytes)
        self._output_all = config.output.all
        self.index = Index()
        self._divided = DividedSubscriptions(self.index)
        self._buffers = (ReusableBuffer(), ReusableBuffer(), ReusableBuffer())  # for a batch, its hits and its result
        self._budget = PartBudget()
        self.busiest = Busiest()
        self.recent_attributes = RecentAttributes()
        self.table = SubscriptionTable()
        self._members: dict[int, GroupMember] = {}  # the shared subscriptions in `table`
        self._view: View | None = None
        self._transfer: GroupTransfer | None = None
        self._unswitched: set[int] = set()  # access points that have not yet switched to the next view
        self._removed: dict[int, int] = {}  # subscription -> id of the change that removed it during a view change
        self._leftovers = Leftovers()
        self._pace = BackgroundPace()
        self._recovered = 0  # epoch of the last Recover; earlier messages are discarded
        self._is_folding = False  # whether the index has maintenance left for the next Tick
        self._measured_version: tuple[int, ...] = ()  # of the index, when `_index_bytes` was measured
        self._index_bytes = 0
        self._out: list[Instruction] = []
        self.counters = dict.fromkeys(
            ("publications", "batches", "hits", "matched", "rejected", "changes", "entries_copied", "bytes_copied"), 0
        )

    def handle(self, event: Event) -> list[Instruction]:
        if type(event) is Received and type(batch := event.message) is Batch:  # hot, and class patterns are slow
            return self._match(event.peer, batch) if batch.epoch >= self._recovered else []
        if type(event) is RoundEnded:
            if event.rested and (self._transfer is not None or self._leftovers):
                self._step(event.now_us, event.step_ns // 1000)
        elif type(event) is Received:
            self._received(event.peer, event.message)
        elif type(event) is Tick:
            self.recent_attributes.tick()
            self._is_folding = self.index.fold()
        elif type(event) is Timed:
            self._budget.timed(event.spent_ns)
        out, self._out = self._out, []
        return out

    def deadline_ms(self) -> Deadline:
        return soon_if(self._is_folding)

    def gauges(self) -> dict[str, int]:
        # Measuring the index takes longer than the rest of a heartbeat, so it is repeated only after a change.
        if (version := (self.counters["changes"], len(self.table), self.index.work)) != self._measured_version:
            self._measured_version, self._index_bytes = version, self.index.memory_bytes()
        return self.counters | {
            "subscriptions": len(self.table) - len(self._leftovers),
            "subscription_bytes": self.table.form_bytes,
            "index_bytes": self._index_bytes,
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
                self._pace.is_urgent = message.is_urgent
                self._prepare(view_of(message))
            # The next four messages come from other slices, and can outlive their view change if it was aborted or a
            # recovery replaced it. They are then ignored.
            case Mark(epoch):
                if transfer is not None and transfer.after.epoch == epoch:
                    transfer.mark(peer.slot)
            case GroupCopy(epoch):
                if transfer is not None and transfer.after.epoch == epoch:
                    if message.statistics is not None:
                        self.index.adopt_statistics(message.statistics)
                    transfer.arrived(peer.slot, message)
            case GroupsEnd(epoch):
                if transfer is not None and transfer.after.epoch == epoch:
                    transfer.ended(peer.slot, message)
            case Switch(epoch, ends):
                if transfer is not None and transfer.after.epoch == epoch:
                    self._switched(peer.slot, ends)
            # The matcher switches on each access point's Switch, which is ordered with the batches. Commit only makes
            # it report whether that has finished.
            case Commit(epoch):
                self._report_epoch_done(epoch)
            case Retire(epoch):
                self._retire(epoch)
            case Abort(epoch):
                self._abort(epoch)
            case Recover():
                self._recover(message)
            # The barrier returns on the lane that carries the results, so it arrives after every result sent so far.
            case CutBarrier():
                self._out.append(Send(peer, message))
            case AskSeen():
                self._out.append(Send(peer, SeenLately(msgspec.msgpack.encode(self.recent_attributes.seen()))))
            case _:
                raise AssertionError(f"{self._peer} got {type(message).__name__} from {peer}")

    # Subscriptions

    def _apply_changes(self, access_point: Peer, message: ApplyChanges) -> None:
        for change in message.changes:
            # Until an access point receives Retire, it also sends changes to the key group's previous owner.
            group = key_group(change.subscription)
            if self._owns(group, message.epoch, access_point.slot):
                self._apply(change, group)
                if self._transfer is not None:
                    self._out += self._transfer.changed(access_point.slot, change, group)
        self.counters["changes"] += len(message.changes)
        answer: Message = Applied(message.connection_point, [change.change for change in message.changes])
        self._out.append(Send(access_point, answer))

    def _owns(self, group: int, epoch: int, access_point: int) -> bool:
        """Return whether to apply a subscription change for this key group, sent under cluster view `epoch`.

        It must own the group in the current or the next view. For an incoming group, a change is ignored if it is from
        an earlier epoch, or precedes its access point's Mark. It was sent for an earlier or aborted view change, and
        this matcher may have missed the subscription's removal since.
        """
        assert self._view is not None, "a subscription before a view"
        if self._view.holds(self._slot, group):
            return True
        transfer = self._transfer
        if transfer is None or epoch < self._view.epoch or transfer.awaits_mark(access_point):
            return False
        return transfer.after.holds(self._slot, group)

    def _apply(self, change: SubscriptionChange, group: int) -> None:
        """Apply a subscription change, unless a newer change to that subscription has already been applied."""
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
            return
        member, buckets = change.member, change.member.buckets if change.member else None
        if buckets is not None or subscription in self._divided.family_of:
            self._take_out(group, subscription)
        if member is not None and buckets is not None:
            self._divided.add(subscription, change.normal_form, member.per, buckets)
        else:
            self.index.add_encoded(subscription, change.normal_form, subscription >> SUBSCRIPTION_BITS)
            if member is None:
                self._members.pop(subscription, None)
            else:
                self._members[subscription] = member
        self.table.put(group, change)
        self._removed.pop(subscription, None)

    def _apply_copy(self, change: SubscriptionChange, group: int) -> None:
        self._apply(change, group)
        self.counters["entries_copied"] += 1
        self.counters["bytes_copied"] += change.size

    def _take_out(self, group: int, subscription: int) -> None:
        if self.table.remove(group, subscription):
            (self._divided if subscription in self._divided.family_of else self.index).remove(subscription)
            self._members.pop(subscription, None)

    # View changes

    def _prepare(self, view: View) -> None:
        assert self._view is not None, "a second view before a first"
        self._unswitched = set(self._view.access_points)
        self._transfer = GroupTransfer(self._slot, self._view, view, self.table, self._leftovers, self._apply_copy)
        if self._transfer.receivers:
            self._transfer.begin_with(self.index.export_statistics())
        self._prioritise_leftovers()

    def _step(self, now_us: int, previous_us: int) -> None:
        """Do one step of background work. What a view change waits for comes first."""
        transfer = self._transfer
        is_filling = transfer is not None and self._view is not None and self._slot not in self._view.matchers
        budget_us = self._pace.budget_us(now_us, previous_us, is_filling=is_filling)
        if transfer is None:
            self._sweep(budget_us)
        elif self._leftovers.urgent:  # Ready waits for both
            self._sweep(half_us := (budget_us + 1) // 2)
            transfer.step(half_us, self._out)
        else:
            self._sweep(transfer.step(budget_us, self._out))
        if self._leftovers or (transfer is not None and transfer.has_work):
            self._out.append(self._pace.pause(now_us, () if transfer is None else transfer.receivers))

    def _sweep(self, budget_us: int) -> None:
        """Remove leftovers for about this long."""
        while budget_us > 0 and self._leftovers:
            before = self.table.form_bytes
            self._take_out(*self._leftovers.pop())
            budget_us -= SWEEP_US + (before - self.table.form_bytes) // SWEEP_BYTES_PER_US

    def _prioritise_leftovers(self) -> None:
        """Prioritise the cleanup of stale subscriptions in key groups that are assigned to this matcher again.

        This covers both the current and the next cluster view.
        """
        assert self._view is not None, "leftovers before a view"
        if self._leftovers:
            coming = () if self._transfer is None else self._transfer.sources
            self._leftovers.prioritise([*self._view.groups_of(self._slot), *coming])

    def _switched(self, access_point: int, ends: list[tuple[int, int]]) -> None:
        assert self._view is not None, "a second view before a first"
        assert self._transfer is not None, "no next view"
        if access_point not in self._unswitched:
            return  # a new access point, which sent nothing in the old epoch
        self._unswitched.discard(access_point)
        if self._slot == end_sender_of(self._view, access_point):
            self._out += [
                Send(Peer(EXIT_POINT, slot), StreamEnd(self._view.epoch, access_point, sequence))
                for slot, sequence in ends
            ]
        self._report_epoch_done(self._transfer.after.epoch)

    def _report_epoch_done(self, epoch: int) -> None:
        if not self._unswitched or (self._view is not None and self._view.epoch == epoch):
            self._out.append(Send(COORDINATOR_PEER, EpochDone(epoch)))

    def _retire(self, epoch: int) -> None:
        transfer = self._transfer
        if transfer is not None and transfer.after.epoch == epoch:
            self._view = transfer.after
            stays = self._slot in self._view.matchers
            self._end_view_change(transfer.lost if stays else ())
        self._out.append(Send(COORDINATOR_PEER, Settled(epoch)))
        if self._view is not None and self._slot not in self._view.matchers:
            self._out.append(Flush())

    def _abort(self, epoch: int) -> None:
        transfer = self._transfer
        if transfer is not None and transfer.after.epoch == epoch:
            self._end_view_change(transfer.sources)
        self._out.append(Send(COORDINATOR_PEER, Settled(epoch)))

    def _end_view_change(self, foreign: Iterable[int]) -> None:
        """Finish a cluster membership change, and schedule the removal of stale subscriptions.

        `foreign` lists the key groups that other matchers own.
        """
        self._transfer = None
        self._removed.clear()
        for group in foreign:
            self._leftovers.add(group, self.table.rows_of(group))
        self._prioritise_leftovers()

    def _recover(self, message: Recover) -> None:
        """Install the cluster view sent after a crash, keeping only the subscriptions that this matcher owns in it."""
        view = self._view = view_of(message)
        self._recovered = view.epoch
        self._pace.is_urgent = False  # that held for an earlier view change
        self._transfer = None
        self._removed.clear()
        self._unswitched = set()
        dead = {slot for layer, slot in message.replaced if layer == CONNECTION_POINT}
        for group, is_held in enumerate(view.held_by(self._slot).tolist()):
            if not is_held:
                self._leftovers.add(group, self.table.rows_of(group))
            elif dead:
                held = self.table.rows_of(group)
                self._leftovers.add(group, [one for one in held if slot_of(one >> SUBSCRIPTION_BITS) in dead])
        self._prioritise_leftovers()
        if self._slot not in view.matchers:
            self._out.append(Flush())

    # Publications

    def _only_mine(self, epoch: int, copy: int, hits: Hits) -> Hits:
        """Filter out the matches of subscriptions that this matcher does not own.

        Ownership is that of cluster view `epoch` and matcher copy `copy`.
        """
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
        batch_buffer, hits_buffer, _ = self._buffers
        publications = DecodedBatch(batch.lengths, batch.payload, self._limits, batch_buffer)
        hits = self.index.match(publications, hits_buffer, self._budget.limit_ns)
        self._budget.estimated_ns = self.index.match_ns
        rest = None
        if self.index.matched < publications.count:
            batch, rest, hits = self._divide(batch, hits)
            publications = DecodedBatch(batch.lengths, batch.payload, self._limits, batch_buffer)
        if self._divided.family_of and hits.count:
            hits = self._divided.resolve(hits, batch)
        hits = self._only_mine(batch.epoch, batch.copy, hits)
        self.busiest.sample(hits.ids())
        if self.recent_attributes.is_due:
            self.recent_attributes.sample(batch.lengths, batch.payload)
        counters = self.counters
        counters["batches"] += 1
        counters["publications"] += publications.count
        counters["hits"] += hits.count
        counters["rejected"] += len(publications.rejected)
        send_all = self._output_all and unmatched_sender_of(batch.expect, batch.sequence) == self._slot
        members = self._members_among(hits) if self._members else None
        out: list[Instruction] = []
        for part in _parts(batch, publications):
            matched, columns = self._answer(publications, hits, part.ranges, send_all)
            counters["matched"] += matched
            result = Result(
                batch.epoch, batch.expect, access_point.slot, part.sequence, part.runs, part.rejected, *columns, members
            )
            out.append(Send(Peer(EXIT_POINT, part.exit_point), result))
        if rest is not None:
            out.append(PutBack(access_point, batch, rest))
        return out

    def _divide(self, batch: Batch, hits: Hits) -> tuple[Batch, Batch | None, Hits]:
        """Divide a batch where the index has stopped. Return the head, the rest if any, and the head's hits."""
        matched = self.index.matched
        count = boundary(batch.runs, matched)
        if count > matched:  # it has stopped within the readings of one MQTT message
            sizes = u32(batch.lengths)
            payload = batch.payload[sizes[:matched].sum() : sizes[:count].sum()]
            more = self.index.match(DecodedBatch(sizes[matched:count].tobytes(), payload, self._limits))
            more.runs[:, 0] += matched
            hits = joined([hits, more])
            self._budget.estimated_ns += self.index.match_ns
        return (*divide_batch(batch, count), hits) if 4 * count < len(batch.lengths) else (batch, None, hits)

    def _members_among(self, hits: Hits) -> dict[int, GroupMember] | None:
        """Return the group membership of each matching shared subscription, or None if there are none."""
        return {one: self._members[one] for one in sorted(self._members.keys() & hits.ids().tolist())} or None

    def _answer(self, publications: DecodedBatch, hits: Hits, ranges: list[int], send_all: bool) -> tuple[int, Columns]:
        """Encode the match results for part of a batch.

        Returns the number of matching publications in `ranges`, and the packed fields of the result message. If
        `send_all` is true, the result includes the payloads of well-formed publications without hits too.
        """
        return answer(publications, hits, ranges, SUBSCRIPTION_BITS, send_all, self._buffers[2])


class _Part(NamedTuple):
    exit_point: int
    sequence: int
    """The sequence number of the first publication, which the exit point uses for ordering."""
    runs: list[Run]
    ranges: list[int]
    """Flattened (start, stop) pairs of indexes into the batch."""
    rejected: list[tuple[int, str]]
    """(index within this part, reason) for each malformed publication."""


def _parts(batch: Batch, publications: DecodedBatch) -> list[_Part]:
    rejected = publications.rejected
    exit_points = set(batch.exit_points)
    if fast_paths.ENABLED and len(exit_points) == 1:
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
            # Convert the index in the batch to an index among this exit point's publications.
            part.rejected.append((counts[exit_point] + place - at, reason))
            next_rejected += 1
        counts[exit_point] += run.count
        at += run.count
    return [parts[exit_point] for exit_point in sorted(parts)]
