"""The result of an evaluation, and the interfaces of the capacity model and the forecast that it uses."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol

import msgspec

from autoscaler.grid import Grid, Work
from autoscaler.inputs.signals import Signals


class Proposal(msgspec.Struct, frozen=True, kw_only=True):
    trigger: str
    wanted: float | None = msgspec.field(name="wish")
    """Number of slices before rounding up, or None if the trigger's signals are missing."""
    reason: str
    partial: bool = False
    """Whether some signals are missing. If so, the layer may grow but not shrink."""


class Stage(msgspec.Struct, frozen=True, kw_only=True):
    """The effect of one evaluation stage on a layer's slice count."""

    name: str
    before: float
    after: float
    reason: str
    blocked: str | None = None
    """A stable reason code (`efficiency`, `budget`, `delay`, ...) if this stage held a change back."""


class Estimate(msgspec.Struct, frozen=True, kw_only=True):
    """The capacity model's estimate for a layer at its current size. Unknown values are None."""

    rests_on: str = ""
    """A sentence on the observations behind the estimate. Empty if the publication rate is unknown."""
    utilization: float | None = None
    capacity_per_s: float | None = None
    speedup: float | None = None
    efficiency: float | None = None
    karp_flatt: float | None = None


class LayerDecision(msgspec.Struct, frozen=True, kw_only=True):
    """The decision for one layer: its current size, its target size, and the reasoning."""

    layer: str
    size: int
    target: int
    busy: float | None = None
    """The busiest slice's busy fraction over the look-back period."""
    proposals: tuple[Proposal, ...] = ()
    stages: tuple[Stage, ...] = ()
    estimate: Estimate = Estimate()
    missing: tuple[str, ...] = ()
    """Names of the triggers that had no signals."""
    why_not_more: str = ""
    why_not_less: str = ""
    grid: Grid | None = None
    """For matchers, the current partitions and copies. `target_grid` may differ even if the size does not."""
    target_grid: Grid | None = None

    @property
    def changes(self) -> bool:
        return self.target != self.size or self.target_grid != self.grid

    @property
    def change(self) -> str:
        """The change as text: `exit_point 1 -> 2`, `matcher 2 -> 4 (2 x 1 -> 2 x 2)`."""
        grids = "" if self.grid is None else f" ({self.grid} -> {self.target_grid})"
        return f"{self.layer} {self.size} -> {self.target}{grids}"

    @property
    def why(self) -> str:
        shapes = [stage.reason for stage in self.stages if stage.name == "grid" and stage.blocked is None]
        return shapes[0] if shapes else self.why_not_less


class Decision(msgspec.Struct, frozen=True, kw_only=True):
    at_s: float
    """Unix time of the evaluation."""
    epoch: int
    layers: tuple[LayerDecision, ...] = ()
    targets: dict[str, int] = {}
    """The new size of each layer that changes. Matchers are also listed if only their grid changes."""
    strategy: str | None = None
    mode: str = "auto"
    held: str = ""
    """Why nothing was evaluated or changed (`paused`, `transition`, `warm-up`, ...), or empty."""
    notes: tuple[str, ...] = ()
    """Findings about earlier decisions, such as an ineffective scale-out."""
    rate: float | None = None
    forecast_rate: float | None = None
    slo_left: dict[str, float] = {}
    """Per objective, the remaining fraction of the slow window's error budget; negative if overspent."""
    slo_burn: dict[str, dict[str, float]] = {}
    """The error budget burn rate per objective and window (`fast`, `slow`)."""
    slo_ms: dict[str, float] = {}
    """Per objective, the measured latency quantile."""
    cost_per_hour: float = 0.0
    target_cost_per_hour: float = 0.0
    currency: str = "EUR"

    @property
    def grid(self) -> Grid | None:
        return next((one.target_grid for one in self.layers if one.target_grid and one.changes), None)


class Prediction(msgspec.Struct, frozen=True, kw_only=True):
    size: int
    utilization: float
    """The busiest slice's busy fraction. May exceed 1."""
    capacity_per_s: float
    speedup: float
    """Capacity relative to a single slice."""
    efficiency: float
    karp_flatt: float | None = None


class Sizing(msgspec.Struct, frozen=True, kw_only=True):
    """The layer size that the capacity model recommends for a target utilisation."""

    size: int | None
    """The smallest sufficient size, or None if no size is sufficient."""
    best: int
    """Equal to `size`, or the size with the most capacity if none is sufficient."""
    reason: str


class Capacity(Protocol):
    """The decider's interface to the capacity model. Predictions are None until the model has enough data.

    In all methods, `rate` is in publications per second and `subscriptions` is the total over all partitions. `sizes`
    lists every layer and `grid.PARTITIONS`; a `size` argument overrides the layer's entry.
    """

    def observe(self, now_s: float, signals: Signals) -> None:
        """Train the model on one interval. Do not call this during a transition or its warm-up."""
        ...

    def predict(
        self, layer: str, size: int, rate: float, subscriptions: int, sizes: Mapping[str, int]
    ) -> Prediction | None:
        """Predict the layer's utilisation and capacity with `size` slices."""
        ...

    def best_size(
        self,
        layer: str,
        rate: float,
        subscriptions: int,
        sizes: Mapping[str, int],
        utilization: float,
        limit: int,
        grids: Sequence[Grid] = (),
    ) -> Sizing | None:
        """Return the smallest size up to `limit`, or the smallest of `grids`, that stays within `utilization`."""
        ...

    def can_help(
        self, layer: str, rate: float, subscriptions: int, sizes: Mapping[str, int], grown: Mapping[str, int]
    ) -> bool | None:
        """Return whether the layer has more capacity at the sizes `grown` than at `sizes`."""
        ...

    def work(self, partitions: int, rate: float, subscriptions: int) -> Work:
        """Estimate a matcher's busy fractions. Never None, because the estimate is only used to compare grids."""
        ...

    def rests_on(self, layer: str, rate: float, subscriptions: int, sizes: Mapping[str, int]) -> str:
        """Return a sentence for the operator about the observations behind a layer's predictions."""
        ...


class Forecast(Protocol):
    """The decider's interface to the publication rate forecast and the schedule."""

    def observe(self, now_s: float, rate: float | None) -> None:
        """Record one interval's publication rate, or None if it is missing."""
        ...

    def rate_ahead(self, now_s: float, horizon_s: float) -> float | None:
        """Return the peak publication rate expected within the horizon, or None if there is no forecast."""
        ...

    def floors(self, now_s: float, horizon_s: float) -> dict[str, int]:
        """Return the minimum size that the schedule requires of each layer within the horizon."""
        ...
