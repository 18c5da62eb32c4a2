"""Moves a durable session's notifications between its queue and its shelf, as the client says what it reads.

What waits for a subscription that is set aside goes from the queue to the shelf (`shelf.py`). When the subscription is
read again, it goes back, behind what is in the queue.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace

from cluster.connection_point.durable.delivery_progress import DeliveryProgress
from cluster.connection_point.durable.entries import OwedNotification
from cluster.connection_point.durable.losses import QUOTA, Losses
from cluster.connection_point.durable.queue import UnsettledQueue
from cluster.connection_point.durable.settlement import Settlement
from cluster.connection_point.durable.shelf import Shelf
from cluster.connection_point.journal import ASIDE
from cluster.wire import columns


class UnreadSubscriptions:
    """The subscriptions of one session that are set aside, over its queue and its shelf.

    blocks: tells whether the publisher of a notification for these subscriptions has to wait until there is room.
    parted: some subscription was set aside at some time.
    """

    def __init__(
        self,
        shelf: Shelf,
        queue: UnsettledQueue,
        delivery_progress: DeliveryProgress,
        settlement: Settlement,
        losses: Losses,
        blocks: Callable[[bytes], bool],
    ) -> None:
        self._shelf = shelf
        self._queue = queue
        self._delivery_progress = delivery_progress
        self._settlement = settlement
        self._losses = losses
        self._blocks = blocks
        self.parted = False

    def set_aside(self, wanted: set[int], kept: Collection[int]) -> int:
        """Set aside these subscriptions and no others; return how many notifications that has moved.

        kept: positions that the client has handed out, of those that it was sent and has not settled. Everything else
        that waits for these subscriptions, or is underway for them, goes to the shelf, in its order.
        """
        moved = self._take_back(self._shelf.numbers - wanted)
        newly = wanted - self._shelf.numbers
        if newly:
            self.parted = True
            self._shelf.add(newly)
            for entry in list(self._queue.entries.values()):
                read, aside = self._shelf.split(entry.numbers)
                if aside and entry.position not in kept:
                    self._shelf.put(entry, aside, again=self._delivery_progress.had(entry.position))
                    self._settlement.narrow(entry, read)
                    moved += 1
        return moved

    def trim_for_merge(self) -> None:
        """Remove from the shelf what it has beyond the quota of a session together with the queue, as all of it is
        about to go there."""
        self._shelf.trim(len(self._queue), self._queue.bytes, self._lose)

    def trim(self) -> None:
        """Remove from the shelf what goes beyond its limits."""
        self._shelf.trim(0, 0, self._lose)

    def _lose(self, entry: OwedNotification) -> None:
        self._losses.removed(entry, QUOTA, sent=False)

    def _take_back(self, numbers: Collection[int]) -> int:
        """Put what was set aside for these subscriptions into the queue, as they are read again."""
        if not numbers:
            return 0
        back = self._shelf.take_out(numbers)
        for one, own, again in back:
            entry = self._queue.push(replace(one, numbers=own, blocks=self._blocks(own)))
            self._delivery_progress.ready.append(entry.position)
            if again:
                self._delivery_progress.flag(entry.position)
        return len(back)

    def remove_duplicates(self) -> None:
        """After a crash, keep one copy of a notification that is on disk twice: the last, as it was moved there."""
        if not self.parted:
            return
        known: set[tuple[object, ...]] = set()
        for entry in reversed([*self._queue.entries.values(), *self._shelf.entries.values()]):
            numbers = columns.unpack(columns.UINT32, entry.numbers)
            result = entry.facts and (
                entry.facts.number,
                entry.facts.at_us,
            )  # a rule may tell one reading several times
            own = [(entry.run[0], entry.run[1], entry.sequence, number, result) for number in numbers]
            rest = [number for number, one in zip(numbers, own, strict=True) if one not in known]
            known.update(own)
            if len(rest) < len(numbers) and entry.position < ASIDE:
                self._settlement.narrow(entry, columns.pack(columns.UINT32, rest))
