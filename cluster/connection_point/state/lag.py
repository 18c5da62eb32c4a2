"""What is measured about a subscriber that has a backlog. `delivery/prompt_subscribers.py` explains the terms."""

from collections import deque
from dataclasses import dataclass, field

MEAN_US = 250_000
"""The time over which round trips are averaged. Single ones vary as much as the turns of the event loop."""


@dataclass(slots=True)
class Trip:
    """The round trip that is being timed."""

    upto: int
    """It ends when the client has acknowledged this many notifications in all."""
    counted_us: int
    """The time until which the own time has been added to the debt."""


@dataclass(slots=True)
class Lag:
    """The measurement of one connection. Times are those of `Clock.round_us`."""

    connection: int | None  # None while the session moves
    acknowledged: int  # the client's total at the last observation
    began_us: int
    observed_us: int
    progress_us: int  # when that total last rose
    window: int = 0  # the client's window, once its backlog has lasted
    fill: float = 0
    """The fraction of the window that was with the client at the last observation, and so the weight of the trip."""
    older: float = 0
    """The part of the backlog that the queue had before it became prompt. Publishers do not wait for it."""
    trip: Trip | None = None
    trips: int = 0  # how many have begun after the one at `counted_from_us`
    counted_from_us: int = 0
    round_trip_us: int = 0
    """The recent mean time from one window to the next, with the broker's part. The status reports it."""
    debt_us: float = 0
    penalty_us: int = 0  # the debt with which it last became slow, or 0
    prompt_us: int = 0  # when it last became prompt again
    holds: deque[tuple[int, list[tuple[int, int]]]] = field(default_factory=deque)
    """The withheld acknowledgements, as (position in the order of sending, [(exit point, token)])."""

    def time_round_trip(self, now_us: int) -> None:
        """Record that a round trip begins, and so ends the one before."""
        self.trips += 1
        if (elapsed_us := now_us - (self.counted_from_us or self.began_us)) >= MEAN_US:
            self.round_trip_us, self.trips, self.counted_from_us = elapsed_us // self.trips, 0, now_us
