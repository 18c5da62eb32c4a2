"""Decides when an uplink can report that it has delivered everything up to some time.

A rule at the destination asks for that before it fires a timer on forwarded readings (`cluster/rules/forwarded.py`).
The answer waits until the backlog has drained, and until everything sent before it has been acknowledged.
"""

from cluster.uplink.ends import Destination, Source
from cluster.uplink.store import OutboxState

BEHIND_US = 2_000_000
"""A reading that takes longer than this to reach the uplink shows that the source has a backlog. No new report is
prepared for this long after such a reading, or after a login to the source.
"""


class ProgressReporter:
    """Answers the destination's requests for progress."""

    def __init__(self, source: Source, destination: Destination) -> None:
        self._source, self._destination = source, destination
        self._current_at_us = 0
        """The uptime from which the source is taken to have no backlog."""
        self._answer_us: int | None = None  # the time to report, once it has been chosen
        self._after_sequence = 0  # the answer waits for the acknowledgement of this reading

    def observe(self, source_now_us: int, uptime_us: int) -> None:
        """Check the source before its readings are stored. `source_now_us` is the time on its own clock."""
        arrivals = self._source.arrivals
        if not self._source.is_open or (arrivals and arrivals[-1].time_us < source_now_us - BEHIND_US):
            self._current_at_us = uptime_us + BEHIND_US

    def report(self, state: OutboxState, until_us: int, uptime_us: int, *, is_drained: bool) -> None:
        """Answer if possible. `is_drained` says whether every stored reading up to `until_us` has been numbered."""
        if not self._destination.wants_progress:
            self._answer_us = None
        elif self._answer_us is None and is_drained and not self._source.arrivals and uptime_us >= self._current_at_us:
            self._answer_us, self._after_sequence = until_us, state.last_sequence
        if self._answer_us is not None and state.acknowledged >= self._after_sequence:
            self._destination.report_progress(self._answer_us)
            self._answer_us = None
