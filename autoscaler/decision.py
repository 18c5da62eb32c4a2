"""The result of an evaluation, and the interfaces of the capacity model and the forecast that it uses."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol

import msgspec

from autoscaler.grid import Grid, Work
from autoscaler.inputs.signals import Signals


class Proposal(msgspec.Struct, frozen=True, kw_only=True):
    """The size that one trigger proposes for a layer.

    wanted:  slices before rounding up, None if the trigger's signals are missing; `wish` in JSON.
    partial: some of its signals are missing. Then it may propose more slices, but never fewer than there are.
    """

    trigger: str
    wanted: float | None = msgspec.field(name="wish")
    reason: str
    partial: bool = False


class Stage(msgspec.Struct, frozen=True, kw_only=True):
    """What one stage of an evaluation did to the number of slices.

    blocked: a stable word if this stage held a change back (`efficiency`, `budget`, `delay`, `placeable`, ...).
    """

    name: str
    before: float
    after: float
    reason: str
    blocked: str | None = None


class Estimate(msgspec.Struct, frozen=True, kw_only=True):
    """What the capacity model says of a layer at its present size; None where it does not know yet.

    rests_on: a sentence that tells how many observations this is based on; empty if the rate is not known.
    """

    rests_on: str = ""
    utilization: float | None = None
    capacity_per_s: float | None = None
    speedup: float | None = None
    efficiency: float | None = None
    karp_flatt: float | None = None


class LayerDecision(msgspec.Struct, frozen=True, kw_only=True):
    """One layer: its size, its target, and how the target was found.

    busy:    useful share of its busiest slice over the look-back period.
    missing: triggers without signals.
    why_not_more, why_not_less: sentences for people.
    grid, target_grid: of matchers, the shapes of `size` and `target`; they may differ while the size stays.
    """

    layer: str
    size: int
    target: int
    busy: float | None = None
    proposals: tuple[Proposal, ...] = ()
    stages: tuple[Stage, ...] = ()
    estimate: Estimate = Estimate()
    missing: tuple[str, ...] = ()
    why_not_more: str = ""
    why_not_less: str = ""
    grid: Grid | None = None
    target_grid: Grid | None = None

    @property
    def changes(self) -> bool:
        """Whether the layer is to have another size or shape."""
        return self.target != self.size or self.target_grid != self.grid

    @property
    def change(self) -> str:
        """The change as text: `exit_point 1 -> 2`, `matcher 2 -> 4 (2 x 1 -> 2 x 2)`."""
        grids = "" if self.grid is None else f" ({self.grid} -> {self.target_grid})"
        return f"{self.layer} {self.size} -> {self.target}{grids}"

    @property
    def why(self) -> str:
        """The reason for the change."""
        shapes = [stage.reason for stage in self.stages if stage.name == "grid" and stage.blocked is None]
        return shapes[0] if shapes else self.why_not_less


class Decision(msgspec.Struct, frozen=True, kw_only=True):
    """One evaluation.

    at_s:     when, unix seconds.
    targets:  the layers to change, with their new sizes; empty for no change. Matchers are counted in processes, and
              are listed with their present number if only their `grid` changes.
    held:     why nothing was evaluated or changed (`paused`, `transition`, `warm-up`, `excluded period`, ...), or
              empty.
    notes:    what earlier decisions turned out to bring, such as growth that was ineffective.
    slo_left: per objective the share of its error budget that is left in its slow window; below 0 it is overspent.
    slo_burn: per objective and window (`fast`, `slow`) how fast the budget burns.
    slo_ms:   per objective its quantile over its window.
    cost_per_hour: at the present sizes; target_cost_per_hour: at the decided ones.
    """

    at_s: float
    epoch: int
    layers: tuple[LayerDecision, ...] = ()
    targets: dict[str, int] = {}
    strategy: str | None = None
    mode: str = "auto"
    held: str = ""
    notes: tuple[str, ...] = ()
    rate: float | None = None
    forecast_rate: float | None = None
    slo_left: dict[str, float] = {}
    slo_burn: dict[str, dict[str, float]] = {}
    slo_ms: dict[str, float] = {}
    cost_per_hour: float = 0.0
    target_cost_per_hour: float = 0.0
    currency: str = "EUR"

    @property
    def grid(self) -> Grid | None:
        """The grid that the matchers are to get; None if they stay as they are."""
        return next((one.target_grid for one in self.layers if one.target_grid and one.changes), None)


class Decides(Protocol):
    """What the live cluster, the simulation and the replay need of `Decider`."""

    def decide(self, now_s: float, signals: Signals) -> Decision:
        """Take in the signals of one metrics interval and decide; call it once each interval.

        Between two evaluations (`evaluate_interval_s`) it only stores the signals and returns no targets. The caller
        need not carry out the targets: the next decision starts from the sizes in the signals.

        now_s: unix seconds that only pass, whatever happens to the clock; see `Controller`.
        """
        ...


class Prediction(msgspec.Struct, frozen=True, kw_only=True):
    """A layer at a size. utilization: of the busiest slice, may exceed 1. speedup: capacity against one slice's."""

    size: int
    utilization: float
    capacity_per_s: float
    speedup: float
    efficiency: float
    karp_flatt: float | None = None


class Sizing(msgspec.Struct, frozen=True, kw_only=True):
    """The least size that holds a utilization; None if none can, then `best` is the size with the most capacity.

    reason: what limits, for people.
    """

    size: int | None
    best: int
    reason: str


class Capacity(Protocol):
    """The capacity model, which learns while it is used. Answers are None until it has seen enough.

    rate:          publications a second.
    subscriptions: over all partitions.
    sizes:         of all layers, with `grid.PARTITIONS`, as exit points have work for each partition; `size`, where
                   given, replaces the layer's own.
    """

    def observe(self, now_s: float, signals: Signals) -> None:
        """Learn from one interval. Not to be called during a transition and the warm-up after it."""
        ...

    def predict(
        self, layer: str, size: int, rate: float, subscriptions: int, sizes: Mapping[str, int]
    ) -> Prediction | None:
        """Say what the layer would be like with `size` slices."""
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
        """Say how many slices hold the utilization (0 to 1) at that rate, of 1 to `limit`; for matchers, of `grids`."""
        ...

    def can_help(
        self, layer: str, rate: float, subscriptions: int, sizes: Mapping[str, int], grown: Mapping[str, int]
    ) -> bool | None:
        """Return whether the layer carries more at the sizes `grown` than at `sizes`."""
        ...

    def work(self, partitions: int, rate: float, subscriptions: int) -> Work:
        """Return the best estimate of a matcher's work. It only compares grids, so it is never None."""
        ...

    def rests_on(self, layer: str, rate: float, subscriptions: int, sizes: Mapping[str, int]) -> str:
        """Return a sentence for people: on how many observations the answers about a layer are based."""
        ...


class Forecast(Protocol):
    """The forecast that a policy's `forecast` section asks for."""

    def observe(self, now_s: float, rate: float | None) -> None:
        """Take in the publication rate of one interval, None if it is missing."""
        ...

    def rate_ahead(self, now_s: float, horizon_s: float) -> float | None:
        """Return the greatest rate expected from now until the horizon; None if it cannot say."""
        ...

    def floors(self, now_s: float, horizon_s: float) -> dict[str, int]:
        """Return per layer the replicas that the schedule asks for at any time from now until the horizon."""
        ...
