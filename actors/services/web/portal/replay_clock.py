"""Follows the time of a replay, in which readings arrive long after they were taken.

Each measured quantity has its own clock, which follows the newest replayed reading.

A station *dissents* if its series restarts far behind the clock. A few dissenters mean wrong sensor clocks, and a
majority means a restarted replay. The clock therefore goes back only if more stations agree on another time than on the
current one.
"""

import statistics
from collections.abc import Mapping

from actors.services.web.portal.series import HOUR_S, RESTART_S, StationSeries

CURRENT_S = 24 * HOUR_S
"""Two stations' clocks count as agreeing if their readings' timestamps are at most this far apart."""


class ReplayClock:
    """Derives a replay's time from the newest readings in `series`, a mapping that the caller updates."""

    def __init__(self, series: Mapping[str, StationSeries]) -> None:
        self.time_s: float | None = None
        """The time that the replay has reached, in Unix seconds. None before the first replayed reading."""
        self._series = series
        self._dissenters: set[str] = set()

    def add(self, series: StationSeries, *, started_again: bool) -> None:
        """Update the clock with a station's newest reading, which is a replayed one."""
        time_s = series.newest.time_s
        clock_s = time_s if self.time_s is None else self.time_s
        # An old reading is merely late, unless its series has restarted.
        if (started_again or series.name in self._dissenters) and time_s < clock_s - RESTART_S:
            self._dissenters.add(series.name)
        else:
            self._dissenters.discard(series.name)
            self.time_s = max(clock_s, time_s)

    def vote(self) -> None:
        """Set the clock back if most stations with live data report a much earlier time."""
        if not self._dissenters or self.time_s is None:
            return
        times = {name: one.newest.time_s for name, one in self._series.items() if one.publisher is not None}
        self._dissenters &= times.keys()
        if not self._dissenters:
            return
        proposed_s = statistics.median_low(times[name] for name in self._dissenters)
        for_proposed = {name for name in self._dissenters if abs(times[name] - proposed_s) <= CURRENT_S}
        for_present = {name for name, time_s in times.items() if abs(time_s - self.time_s) <= CURRENT_S}
        if len(for_proposed) > len(for_present - self._dissenters):
            self.time_s = max(times[name] for name in for_proposed)
            self._dissenters -= for_proposed
