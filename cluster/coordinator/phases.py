"""Times the phases of view changes and recoveries, for the history, the status and the metrics."""

from dataclasses import dataclass, field
from enum import Enum


@dataclass(slots=True)
class PhaseTimes:
    """The total time spent in each phase."""

    since_ms: int | None = None
    """When the current phase started, or None if no phase has."""
    spent_ms: dict[str, int] = field(default_factory=dict)

    def end(self, phase: Enum, now_ms: int) -> None:
        """Add the elapsed time to `phase`, and start timing the next phase."""
        if self.since_ms is not None:
            self.spent_ms[phase.value] = self.spent_ms.get(phase.value, 0) + now_ms - self.since_ms
        self.since_ms = now_ms
