"""Decides whether a failed delivery is the item's fault or the destination's, for sinks, uplinks and links.

The caller holds an ordered queue. It sends at most `limit` items from the head, removes those that have arrived, and
reports the result. An item that has arrived is therefore never sent again, and only the head can become a dead letter.

    failure   several items were sent          one item was sent
    outage    send half after a growing delay  retry after a growing delay, until `give_up_s`
    refused   send half at once                dead letter
    broken    send one after a growing delay   the same; dead letter after BREAKS_MAX breaks in a row

After a success the limit doubles again. A destination that only limits the size of a batch thus causes no dead letter.

The hard case is a destination that refuses an item by closing the connection, because an outage looks the same. The
caller reports "broken" only with evidence that the destination works without the item, such as a completed login on
this connection. An outage in between discards the count of breaks.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Literal, NamedTuple

Failure = Literal["outage", "refused", "broken"]

BREAKS_MAX = 5
"""An item that breaks the connection this many times in a row, while it is sent alone, counts as refused."""
REQUESTED_DELAY_S_MAX = 3600.0
"""The longest delay that a destination can request."""


class Decision(NamedTuple):
    """What follows a failed attempt."""

    is_dead_letter: bool
    """Whether the head of the queue becomes a dead letter. The caller then removes it."""
    delay_s: float = 0.0
    """How long to wait before the next attempt."""


class FailurePolicy:
    """The failure state of one ordered queue.

    Args:
        batch_size: Maximum items per attempt, or in flight.
        retry_s: The initial and the maximum delay between two attempts.
        jitter: Returns a number from 0 to 1, such as `random.Random().random`.
        give_up_s: How long after its first failure a single item becomes a dead letter, whatever the failure.
    """

    def __init__(
        self, batch_size: int, retry_s: tuple[float, float], jitter: Callable[[], float], give_up_s: float = math.inf
    ) -> None:
        self.limit = batch_size
        """Maximum items in the next attempt."""
        self._batch_size = batch_size
        self._retry_s = retry_s
        self._jitter = jitter
        self._give_up_s = give_up_s
        self._suspects = 0
        """How many items at the head of the queue belong to the batch that was refused last."""
        self._delays = self._breaks = 0
        self._failing_since_s: float | None = None

    def accepted(self, count: int) -> None:
        """Record that `count` items, at least one, have arrived. If only a part has, call this before `failed`."""
        self._delays = self._breaks = 0
        self._failing_since_s = None
        self._suspects = max(0, self._suspects - count)
        if not self._suspects:
            self.limit = min(2 * self.limit, self._batch_size)

    def failed(self, failure: Failure, count: int, now_s: float, requested_delay_s: float = 0.0) -> Decision:
        """Record that `count` items were sent and have not arrived. `count` is 0 if connecting has failed."""
        if count and self._failing_since_s is None:
            self._failing_since_s = now_s
        self._breaks = self._breaks + 1 if failure == "broken" and count == 1 else 0
        is_overdue = self._failing_since_s is not None and now_s - self._failing_since_s >= self._give_up_s
        if count == 1 and (failure == "refused" or self._breaks >= BREAKS_MAX or is_overdue):
            # The delay keeps growing, so that a destination that breaks on every item causes few dead letters.
            self._suspects, self._breaks, self._failing_since_s = 0, 0, None
            return Decision(is_dead_letter=True)
        if count and failure == "refused":
            self._suspects, self.limit = count, (count + 1) // 2
            return Decision(is_dead_letter=False)
        if count and failure == "broken":  # halving would cost a connection and a delay for each step
            self._suspects, self.limit = 0, 1
        elif count > 1:  # the batch may be too large to cross a slow network in time
            self.limit = (count + 1) // 2
        first_s, largest_s = self._retry_s
        delay_s = min(largest_s, first_s * 2.0 ** min(self._delays, 30)) * (1 + self._jitter()) / 2
        self._delays += 1
        return Decision(False, max(delay_s, min(requested_delay_s, REQUESTED_DELAY_S_MAX)))
