"""Let a blocking reader take a member's next notifications without a thread switch, and without prefetching them.

A prefetched notification would keep its partition from moving until the application had handled it. A previewed one
stays in its partition's queue until the reader *claims* it, and the member withdraws the unclaimed ones before it
decides anything about its partitions. Claiming and withdrawing are atomic pops from the two ends of one deque, so each
notification goes to exactly one side.
"""

import contextlib
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import chain, islice, repeat, takewhile, zip_longest

from cluster.client.core.notification import Notification
from cluster.client.groups.partition import PartitionReader


class Preview:
    """The notifications that a member would hand out next. Only `claim` and `unrecorded` are for other threads."""

    def __init__(self) -> None:
        self._shown: deque[tuple[PartitionReader, Notification]] = deque()
        """The claimed notifications that `take_claimed` has yet to return, followed by those of `_unclaimed`."""
        self._unclaimed: deque[Notification] = deque()

    @property
    def unrecorded(self) -> int:
        """The number of claimed notifications that are still in their partitions' queues."""
        return len(self._shown) - len(self._unclaimed)

    def show(self, readers: Iterable[PartitionReader], limit: int) -> None:
        """Show the readers' notifications in turns, up to the first redelivery, which the event loop must report."""
        assert not self._shown, "the previous preview was not withdrawn"
        rounds = zip_longest(*(zip(repeat(reader), reader.queue) for reader in readers))
        in_turns = (pair for pair in chain.from_iterable(rounds) if pair is not None)
        self._shown.extend(islice(takewhile(lambda pair: not pair[1].redelivered, in_turns), limit))
        self._unclaimed.extend([notification for _, notification in self._shown])

    def claim(self) -> Notification | None:
        try:
            return self._unclaimed.popleft()
        except IndexError:  # testing the length first would race with `withdraw`
            return None

    def withdraw(self) -> None:
        with contextlib.suppress(IndexError):
            while self._unclaimed:
                self._unclaimed.pop()
                self._shown.pop()

    def take_claimed(self) -> Iterator[tuple[PartitionReader, Notification]]:
        """Remove the claimed notifications from their partitions' queues, and yield them in order."""
        for _ in range(self.unrecorded):
            reader, notification = self._shown.popleft()
            if reader.queue:  # a lost connection empties it
                reader.queue.remove(notification)
            yield reader, notification
