"""The connection point's clock, which is driven by events."""

from dataclasses import dataclass

from cluster.helpers.deadlines import Deadline


@dataclass(slots=True)
class Clock:
    """The time of the latest event. Only code that receives an event sets it."""

    now_ms: int = 0
    """Monotonic time of the last timer event (Tick). It is valid from the first event on, but not in constructors."""
    time_us: int = 0
    """Approximate wall-clock time in microseconds since 1970. Client reads and Ticks set it."""
    round_us: int = 0
    """The monotonic time at which the latest round ended, without `stalled_us`."""
    turn_us: int = 0  # `RoundEnded.turn_us`
    unwritten_bytes: int = 0  # `RoundEnded.unwritten_bytes`
    unread_us: int = 0  # `Tick.unread_us`
    is_busy: bool = False  # `Tick.is_busy`
    stalled_us: int = 0  # the total of this process's stalls

    def deadline_at(self, time_us: float) -> Deadline:
        """Convert a wall-clock time to a deadline."""
        return self.now_ms + (time_us - self.time_us) / 1000
