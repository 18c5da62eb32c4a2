"""Scores a policy's run, so that simulated, replayed and live runs can be compared.

transitions     number of resizes; `steps` sums the changes of the layer sizes
missed_minutes  per objective, minutes in which too many latencies exceeded the target
replica_hours   per layer; `cost` applies the policy's prices to them
oscillations    resizes that reverse a layer's previous resize within WINDOW_S
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from autoscaler.inputs.signals import LAYERS, Histogram, added, share_above
from autoscaler.policy import ScalingPolicy

WINDOW_S: Final = 1800.0
MINUTE_S: Final = 60.0


@dataclass
class Scorecard:
    """A scaling policy's cost and latency totals. Add intervals in time order, then `finish` counts the last minute."""

    policy: ScalingPolicy
    transitions: int = 0
    steps: int = 0
    oscillations: int = 0
    seconds: float = 0.0
    values: int = 0  # the number of notification latencies
    replica_hours: dict[str, float] = field(default_factory=lambda: dict.fromkeys(LAYERS, 0.0))
    missed_minutes: dict[str, float] = field(default_factory=dict)
    late: dict[str, float] = field(default_factory=dict)
    """Per objective, the number of latencies above its target."""

    def __post_init__(self) -> None:
        self._sizes: dict[str, int] | None = None
        self._turns: dict[str, tuple[float, int]] = {}  # the time and size change of each layer's last resize
        self._minute: int | None = None
        self._delays: dict[str, Histogram | None] = {}  # the current minute's latencies, by objective
        self._of_minute = 0.0  # the seconds of the current minute that have been added
        for objective in self.policy.slo:
            self.missed_minutes[objective.name] = 0.0
            self.late[objective.name] = 0.0

    def add(
        self,
        at_s: float,
        interval_s: float,
        sizes: Mapping[str, int],
        delay: Histogram | None,
        subscribe_ack: Histogram | None = None,
    ) -> None:
        """Add an interval that ended at `at_s`, with the layer sizes that were in effect."""
        self.seconds += interval_s
        for layer in LAYERS:
            self.replica_hours[layer] += sizes[layer] * interval_s / 3600
        self._changed(at_s, sizes)
        minute = int((at_s - interval_s / 2) // MINUTE_S)
        if minute != self._minute:
            self.finish()
            self._minute = minute
        self._of_minute += interval_s
        self.values += sum(delay or ())
        for objective in self.policy.slo:
            counts = delay if objective.metric == "notification_delay_ms" else subscribe_ack
            self._delays[objective.name] = added([self._delays.get(objective.name), counts])
            if counts is not None:
                self.late[objective.name] += (share_above(counts, objective.target) or 0.0) * sum(counts)

    def _changed(self, at_s: float, sizes: Mapping[str, int]) -> None:
        before, self._sizes = self._sizes, dict(sizes)
        if before is None or before == self._sizes:
            return
        self.transitions += 1
        for layer in LAYERS:
            change = sizes[layer] - before[layer]
            if not change:
                continue
            self.steps += abs(change)
            last = self._turns.get(layer)
            if last is not None and last[1] * change < 0 and at_s - last[0] < WINDOW_S:
                self.oscillations += 1
            self._turns[layer] = (at_s, change)

    def finish(self) -> None:
        """Check the current minute's latencies against the objectives, and start a new minute."""
        for objective in self.policy.slo:
            counts = self._delays.get(objective.name)
            above = None if counts is None else share_above(counts, objective.target)
            if above is not None and above > objective.allowed_share:
                self.missed_minutes[objective.name] += min(1.0, self._of_minute / MINUTE_S)
        self._delays, self._of_minute = {}, 0.0

    @property
    def cost(self) -> float:
        prices = self.policy.cost.replica_hour
        return sum(hours * float(getattr(prices, layer)) for layer, hours in self.replica_hours.items())
