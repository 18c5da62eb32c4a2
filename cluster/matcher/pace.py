"""Decides how much background work a matcher does at a time: copying key groups, and removing leftovers.

The work is done in *steps*, between which the matcher handles publications and subscription changes.

While the cluster has time to spare, the publishers' latency comes first. A step is short, and the pause after it is at
least as long. The shell extends the pause while processes compete for the cores.

While the cluster is saturated, publications wait anyway, and only the end of the copy brings relief. The work is then
*urgent*: a step is long, and the next one follows as soon as the pending events are handled.

A step's *budget* is spent by estimates, which can be far too low on a slow core. The shell measures each step, and a
long step's budget is cut by the factor by which the previous step has exceeded its own.
"""

from cluster.messages import Again, Peer

STEP_US = 1000
"""The CPU time for one step, in microseconds, chosen so that a publication waits at most 2 ms."""
FILLING_STEPS = 4
"""A new matcher, for which no publication waits, does this many steps at once. Each wake-up has a fixed cost."""
URGENT_STEP_US = 20_000
"""The CPU time for one step of urgent work. It is about as long as a saturated process spends on other work between."""
LATE_US = 15_000
"""A step that begins more than this many microseconds after its pause was due to end was delayed by other work."""
LATE_SHARE = 0.25
"""The fraction of such a delay that the step gains, so that a load that rises during the copy cannot starve it."""


class BackgroundPace:
    """The length of a matcher's steps and pauses."""

    def __init__(self) -> None:
        self.is_urgent = False
        """Whether the cluster was saturated when the view change began that has caused the work."""
        self._paused_us = 0  # when the last step began if it has left work to do, or else 0
        self._budget_us = STEP_US  # of the last step

    def budget_us(self, now_us: int, previous_us: int, *, is_filling: bool = False) -> int:
        """Return the estimated CPU time for a step that begins now. `previous_us` is what the previous step took."""
        paused_us, self._paused_us = self._paused_us, 0
        if not paused_us:  # the work begins, and the measurement is of earlier work
            paused_us, previous_us = now_us, 0
        slowness = max(previous_us / self._budget_us, 1)
        longest_us = max(int(URGENT_STEP_US / slowness), 1)
        # The previous step and its equally long pause are no delay, or else each long step would cause a longer one.
        late_us = max(now_us - paused_us - 2 * previous_us - LATE_US, 0)
        usual_us = STEP_US * (FILLING_STEPS if is_filling else 1) + int(LATE_SHARE * late_us)
        self._budget_us = longest_us if self.is_urgent else min(usual_us, longest_us)
        return self._budget_us

    def pause(self, now_us: int, receivers: tuple[Peer, ...]) -> Again:
        """Return the request for another step. `receivers` are the matchers for which that step has more data."""
        self._paused_us = now_us
        return Again(rest=True, is_urgent=self.is_urgent, receivers=receivers)
