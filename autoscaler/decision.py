"""The result of evaluating a scaling policy, and the answers of the capacity model."""

import msgspec

from autoscaler.grid import Grid


class Proposal(msgspec.Struct, frozen=True, kw_only=True):
    trigger: str
    wanted: float | None = msgspec.field(name="wish")
    """The process count that the trigger proposes, before rounding up. None if its metrics are missing."""
    reason: str
    partial: bool = False
    """Whether some of the trigger's metrics are missing. If so, the layer may grow but not shrink."""


class Stage(msgspec.Struct, frozen=True, kw_only=True):
    """How one step of the policy evaluation changed a layer's proposed process count."""

    name: str
    before: float
    after: float
    reason: str
    blocked: str | None = None
    """A stable reason code (`efficiency`, `budget`, `delay`, ...) if this stage held a change back."""


class Estimate(msgspec.Struct, frozen=True, kw_only=True):
    """The capacity model's estimate for a layer at its current size. Unknown values are None."""

    rests_on: str = ""
    """A sentence saying how much data the estimate is based on. Empty if the publication rate is unknown."""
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
    """The fraction of time that the layer's busiest process worked, averaged over the look-back period."""
    proposals: tuple[Proposal, ...] = ()
    stages: tuple[Stage, ...] = ()
    estimate: Estimate = Estimate()
    missing: tuple[str, ...] = ()
    """Names of the scaling triggers whose metrics were missing."""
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
    """The new process count of each layer that changes. Matchers are also listed if their partition count changes."""
    strategy: str | None = None
    mode: str = "auto"
    held: str = ""
    """Why the policy was not evaluated or nothing was resized (`paused`, `transition`, `warm-up`, ...), or empty."""
    notes: tuple[str, ...] = ()
    """Findings about earlier decisions, such as an ineffective scale-out."""
    rate: float | None = None
    forecast_rate: float | None = None
    slo_left: dict[str, float] = {}
    """The remaining fraction of each latency objective's error budget.

    It is measured over the window of the slow burn rate alert, and is negative if the budget is overspent.
    """
    slo_burn: dict[str, dict[str, float]] = {}
    """The error budget burn rate per objective and window (`fast`, `slow`)."""
    slo_ms: dict[str, float] = {}
    """Per latency objective (SLO), the measured latency at its quantile, such as p99."""
    waits_ms: dict[str, dict[str, float]] = {}
    """The same for each wait of the objectives that cover several. `slo_ms` has the worst."""
    causes: tuple[str, ...] = ()
    """The causes of latency or overload that more slices would not remove."""
    cost_per_hour: float = 0.0
    target_cost_per_hour: float = 0.0
    currency: str = "EUR"
    unplaced: int = 0
    """With `ray.grow`, how many more processes the policy would start if the nodes had free CPUs to reserve."""
    short_of_cores: int = 0
    """With `ray.grow`, how many more processes the policy would start if the nodes' cores were less busy."""
    excluded: str = ""
    """The policy's excluded period in which the decision was made, or empty."""

    @property
    def grid(self) -> Grid | None:
        return next((one.target_grid for one in self.layers if one.target_grid and one.changes), None)


class Prediction(msgspec.Struct, frozen=True, kw_only=True):
    size: int
    utilization: float
    """The fraction of time that the layer's busiest process would work. Above 1 means overload."""
    capacity_per_s: float
    speedup: float
    """The layer's capacity relative to its capacity with a single process."""
    efficiency: float
    karp_flatt: float | None = None


class Sizing(msgspec.Struct, frozen=True, kw_only=True):
    """The layer size that the capacity model recommends for a target utilisation."""

    best: int
    """The fewest processes that stay within the target, or the size with the most capacity if none does."""
    reason: str
