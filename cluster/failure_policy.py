"""Decides whether a failed delivery is the item's fault or the destination's, for sinks, uplinks and links.

The caller holds an ordered queue. It sends at most `limit` items from the head, removes those that have arrived, and
reports the result. Only the head can become a dead letter: an item that is set aside so that the rest can proceed.

    failure   several items were sent          one item was sent
    outage    send half after a growing delay  retry after a growing delay, until `give_up_s`
    stalled   the same                         the same; in doubt after STALLED_S
    unclear   the same                         the same; in doubt after UNCLEAR_MAX such failures
    refused   send half at once                dead letter; in doubt after REFUSALS_MAX of them without an arrival
    invalid   (does not occur)                 dead letter, because the caller itself has refused the item
    broken    send one after a growing delay   the same; dead letter after BREAKS_MAX breaks in a row

After a success the limit doubles again. A destination that only limits the size of a batch thus causes no dead letter.

The hard case is a destination that refuses an item by closing the connection, because an outage looks the same. The
caller reports "broken" only with evidence that the destination works without the item, such as a completed login on
this connection. An outage in between discards the count of breaks.

A destination that fails on everything also looks the same as a run of bad items. While the head is *in doubt*, it is
kept and retried as in an outage, and the caller *probes*: it sends each later item once, alone and in order. As soon as
anything arrives, the destination is known to work, and the items that have failed get one last attempt.

"Stalled" is nearly always an outage, and a recovering destination often fails again. An arrival therefore counts only
against the head, which gets UNCLEAR_MAX further attempts.
"""

import math
from collections.abc import Callable
from typing import Literal, NamedTuple

Failure = Literal["outage", "stalled", "unclear", "refused", "invalid", "broken"]

BREAKS_MAX = 5
"""An item that breaks the connection this many times in a row, while it is sent alone, counts as refused."""
UNCLEAR_MAX = 5
REFUSALS_MAX = 20
STALLED_S = 60.0
DOUBT_S = 300.0
"""How long after the last probe the items are probed again. A refused head then becomes a dead letter, because the
caller sees only a window of its queue, and a longer run of bad items would otherwise block the queue for ever."""
REQUESTED_DELAY_S_MAX = 3600.0
"""The longest delay that a destination can request."""


class Decision(NamedTuple):
    """What follows a failed attempt."""

    is_dead_letter: bool
    """Whether the head of the queue becomes a dead letter. The caller then removes it."""
    delay_s: float = 0.0
    """How long to wait before the next attempt."""


class Evidence:
    """What all queues of one destination know about whether it works."""

    def __init__(self) -> None:
        self.arrivals = 0
        self.refusals = 0
        """The number of refused items that have become dead letters since the latest arrival."""

    def record_arrival(self) -> None:
        self.arrivals += 1
        self.refusals = 0


class FailurePolicy:
    """The failure state of one ordered queue.

    Args:
        batch_size: Maximum items per attempt, or in flight.
        retry_s: The initial and the maximum delay between two attempts.
        jitter: Returns a number from 0 to 1, such as `random.Random().random`.
        give_up_s: How long after its first failure a single item becomes a dead letter, whatever the failure.
        evidence: Shared by the queues of one destination. None if the caller cannot probe; no item is then in doubt.
    """

    def __init__(
        self,
        batch_size: int,
        retry_s: tuple[float, float],
        jitter: Callable[[], float],
        give_up_s: float = math.inf,
        evidence: Evidence | None = None,
    ) -> None:
        self.limit = batch_size
        """Maximum items in the next attempt."""
        self.is_in_doubt = False
        """Whether the caller should probe during the delay that `failed` has just returned."""
        self.tried = 0
        """The index of the next item to probe. All earlier items have failed while the head was in doubt."""
        self._tried_s = 0.0  # when the last probe failed
        self._last_attempts = 0
        """How many items at the head of the queue become dead letters if they fail again."""
        self._can_probe = evidence is not None
        self._evidence = evidence or Evidence()
        self._arrivals = self._evidence.arrivals  # as of the latest failure
        self._batch_size = batch_size
        self._retry_s = retry_s
        self._jitter = jitter
        self._give_up_s = give_up_s
        self._suspects = 0
        """How many items at the head of the queue belong to the batch that was refused last."""
        self._delays = 0  # the exponent of the backoff
        self._breaks = self._unclear = 0  # the failures that count towards BREAKS_MAX and UNCLEAR_MAX
        self._failing_since_s: float | None = None  # when the head first failed

    @property
    def has_evidence(self) -> bool:
        """Whether anything has arrived since the latest call of `failed`."""
        return self._evidence.arrivals != self._arrivals

    def accepted(self, count: int) -> None:
        """Record that `count` items, at least one, have arrived. If only a part has, call this before `failed`."""
        self._evidence.record_arrival()
        self._delays = self._breaks = self._unclear = self._last_attempts = self.tried = 0
        self._failing_since_s = None
        self._suspects = max(0, self._suspects - count)
        if not self._suspects:
            self.limit = min(2 * self.limit, self._batch_size)

    def removed(self) -> None:
        """Record that the head has left the queue without arriving. `failed` does this itself for a dead letter."""
        # The delay keeps growing, so that a destination that breaks on every item causes few dead letters.
        self._suspects, self._breaks, self._failing_since_s = 0, 0, None
        self.tried, self._last_attempts = max(0, self.tried - 1), max(0, self._last_attempts - 1)

    def probe_failed(self, now_s: float) -> None:
        """Record that the item at the index `tried` has failed too, or must not overtake."""
        self.tried, self._tried_s = self.tried + 1, now_s

    def failed(self, failure: Failure, count: int, now_s: float, requested_delay_s: float = 0.0) -> Decision:
        """Record that `count` items were sent and have not arrived. `count` is 0 if connecting has failed."""
        if count and self._failing_since_s is None:
            self._failing_since_s = now_s
        self._breaks = self._breaks + 1 if failure == "broken" and count == 1 else 0
        failing_s = 0.0 if self._failing_since_s is None else now_s - self._failing_since_s
        if self.tried and self.has_evidence:  # the destination works, so the probed items get their last attempt
            self._last_attempts = self.tried
            self._delays = self._unclear = self.tried = 0
        self._arrivals, self.is_in_doubt = self._evidence.arrivals, False
        if failure == "stalled":
            self._last_attempts = min(self._last_attempts, 1)
            if failing_s < STALLED_S:  # too early to suspect the item
                failure, self._last_attempts = "outage", 0
        if count == 1 and (failing_s >= self._give_up_s or self._blames_head(failure, now_s)):
            self.removed()
            return Decision(is_dead_letter=True)
        if count > 1 and failure == "refused":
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

    def _blames_head(self, failure: Failure, now_s: float) -> bool:
        """Return whether an item that has failed alone becomes a dead letter. Otherwise it may now be in doubt."""
        if failure not in ("refused", "unclear", "stalled"):
            return failure == "invalid" or self._breaks >= BREAKS_MAX
        if not self._can_probe:
            return failure == "refused"
        if self._last_attempts:  # something else has arrived since the head was in doubt
            self._unclear += failure == "stalled"
            return failure != "stalled" or self._unclear >= UNCLEAR_MAX
        if has_waited := self.tried > 0 and now_s - self._tried_s >= DOUBT_S:
            self.tried = 0  # the destination may have recovered for all items but the head
        if failure == "refused" and (has_waited or self._evidence.refusals < REFUSALS_MAX):
            self._evidence.refusals += 1
            return True
        self._unclear += 1
        self.is_in_doubt = failure != "unclear" or self._unclear >= UNCLEAR_MAX
        if self.is_in_doubt and not self.tried:
            self.limit = 1
            self.probe_failed(now_s)
        return False
