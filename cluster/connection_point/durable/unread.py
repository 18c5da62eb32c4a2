"""Moves the notifications of paused subscriptions out of a durable session's queue, and back on resuming."""

from collections.abc import Collection

from cluster.connection_point.durable.delivery_progress import DeliveryProgress
from cluster.connection_point.durable.entries import Entries, OwedNotification
from cluster.connection_point.durable.losses import QUOTA, Losses
from cluster.connection_point.durable.paused_queue import PausedQueue
from cluster.connection_point.durable.queue import UnsettledQueue
from cluster.connection_point.durable.settlement import Settlement
from cluster.connection_point.journal import ASIDE
from cluster.wire import columns


class UnreadSubscriptions:
    """Pauses (sets aside) and resumes the subscriptions of one durable session."""

    def __init__(
        self,
        paused: PausedQueue,
        queue: UnsettledQueue,
        progress: DeliveryProgress,
        settlement: Settlement,
        losses: Losses,
    ) -> None:
        self._paused = paused
        self._queue = queue
        self._progress = progress
        self._settlement = settlement
        self._losses = losses
        self.has_set_aside = False
        """Whether the client has ever paused (set aside) a subscription."""

    def set_aside(self, wanted: set[int], kept: Collection[int]) -> int:
        """Pause the `wanted` subscriptions and resume all others; see `DurableSession.set_aside`."""
        moved = self._take_back(self._paused.numbers - wanted)
        newly_paused = wanted - self._paused.numbers
        if newly_paused:
            self.has_set_aside = True
            self._paused.pause(newly_paused)
            for entry in self._queue.entries.matching(wanted):
                active, aside = self._paused.split(entry.numbers)
                if entry.position not in kept:
                    self._paused.put(entry, aside, again=self._progress.may_be_at_client(entry.position))
                    self._settlement.narrow(entry, active)
                    moved += 1
        return moved

    def divert(self, entries: Entries) -> Entries:
        """Put new notifications' matches of paused subscriptions into their queue, and return the other matches."""
        messages, envelopes = [], []
        for message, envelope in zip(entries.messages, entries.envelopes, strict=True):
            active, aside = self._paused.split(envelope.numbers)
            if aside:
                self._paused.put(OwedNotification(0, message, envelope), aside)
            if active:
                messages.append(message)
                envelopes.append(envelope.narrowed(active) if aside else envelope)
        return Entries.of(messages, envelopes)

    def trim_for_merge(self) -> None:
        """Drop the oldest notifications of paused subscriptions, so that resuming them cannot exceed the quota."""
        self._paused.trim(len(self._queue), self._queue.bytes, self._lose)

    def trim(self) -> None:
        self._paused.trim(0, 0, self._lose)  # while paused, they have the whole quota to themselves

    def shrink(self, size: int) -> None:
        self._paused.shrink(size, self._lose)

    def _lose(self, entry: OwedNotification) -> None:
        self._losses.record_loss(entry, QUOTA, sent=False)
        self._settlement.changed()

    def _take_back(self, numbers: Collection[int]) -> int:
        """Move the notifications of these paused subscriptions back to the queue, and return their number."""
        if not numbers:
            return 0
        resumed = self._paused.take_out(numbers)
        for paused, matching in resumed:
            positions = self._queue.push(Entries.of([paused.message], [paused.envelope.narrowed(matching)]))
            self._progress.schedule(positions)
            if paused.envelope.again:
                self._progress.flag_redelivery(positions.start)
        return len(resumed)

    def remove_duplicates(self) -> None:
        """Remove the duplicate notifications that a crash has left on disk, keeping the newer copy.

        A crash can leave two copies while a subscription is being paused or resumed.
        """
        if not self.has_set_aside:
            return
        seen: set[tuple[object, ...]] = set()
        for entry in reversed([*self._queue.entries.values(), *self._paused.entries.values()]):
            numbers = columns.unpack(columns.UINT32, entry.numbers)
            result = entry.facts and (entry.facts.number, entry.facts.at_us)  # one reading can yield several results
            identities = [(entry.run[0], entry.run[1], entry.sequence, number, result) for number in numbers]
            unseen = [number for number, identity in zip(numbers, identities, strict=True) if identity not in seen]
            seen.update(identities)
            if len(unseen) < len(numbers) and entry.position < ASIDE:  # it is in the queue, not paused
                self._settlement.narrow(entry, columns.pack(columns.UINT32, unseen))
