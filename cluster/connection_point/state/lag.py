"""What is measured about a subscriber that has a backlog. `delivery/prompt_subscribers.py` explains the terms."""

from collections import deque
from dataclasses import dataclass, field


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
    debt_us: float = 0
    penalty_us: int = 0  # the debt with which it last became slow, or 0
    prompt_us: int = 0  # when it last became prompt again
    holds: deque[tuple[int, list[tuple[int, int]]]] = field(default_factory=deque)
    """The withheld acknowledgements, as (position in the order of sending, [(exit point, token)])."""
