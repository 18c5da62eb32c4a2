"""Stamps the rows of one exit point's log, so that the stamps of all logs order each publisher's rows.

A *stamp* is a row's epoch and release time. This is a hybrid logical clock (Kulkarni et al., 2014): a stamp shows the
wall clock, unless it must be later to exceed the log's previous stamp, or one of another log that `advance` was given
(`connection_point/clients/clock_sync.py`).

The epoch is compared first, so each epoch starts from the wall clock again. Within one, no stamp is ahead of the
fastest exit point's clock. If that clock is set back, the coordinator starts a new epoch.
"""

from cluster.messages import Stamp

SET_BACK_US = 1_000_000
"""How far the wall clock must go back to be worth a new epoch. Release times bridge a smaller step."""


class ReleaseClock:
    """The clock of one log. It needs no stored state, because a new exit point always begins with a new epoch."""

    def __init__(self) -> None:
        self.latest: Stamp = 0, 0
        self._own: Stamp = 0, 0  # the latest epoch, and the highest reading of the wall clock in it

    def stamp(self, epoch: int, now_us: int) -> Stamp:
        """Return the stamp for rows that were matched in `epoch`.

        Its epoch can be a later one, because the access points do not switch to a new view at the same moment.
        """
        latest_epoch, latest_us = self.latest
        wall = max(epoch, latest_epoch), now_us
        self._own = max(self._own, wall)
        self.latest = max(wall, (latest_epoch, latest_us + 1))
        return self.latest

    def advance(self, floor: Stamp) -> Stamp:
        """Make all later stamps exceed `floor`, and return the latest stamp."""
        self.latest = max(self.latest, floor)
        return self.latest

    def stale_epoch(self, now_us: int) -> int:
        """Return the epoch whose release times are ahead because the wall clock was set back, or 0."""
        epoch, highest_us = self._own
        return epoch if now_us < highest_us - SET_BACK_US else 0
