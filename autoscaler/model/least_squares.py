"""Online least squares with a prior and lower bounds on the coefficients `theta`.

The fit works with phi = theta / prior, so that coefficients of very different magnitudes weigh the same. A coefficient
that no measurement involves stays at its prior.

Measurements (rows) are accumulated in cells, one per combination of layer sizes. Within a cell only about the last
RECENT rows count, so a slower machine is noticed within minutes. An inactive cell decays with a half-life of HALF_LIFE
rows, so yesterday's measurements at another size still count. Plain exponential forgetting would lose them.

The bounded solution is exact: with at most six coefficients, every set of active bounds can be tried.
"""

import itertools
import math
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

RECENT = 200.0
"""How many recent measurements the fit takes into account for each cluster size.

That is about seven minutes, at one measurement every two seconds.
"""

HALF_LIFE = 40_000.0
"""The half-life of old measurements' weight in the fit, counted in new measurements.

It applies to cluster sizes that are no longer in use, and corresponds to about a day.
"""

STALE = 20
"""Maximum number of new measurements before the cost coefficients are fitted again."""

MAX_CELLS = 64
"""Maximum number of cluster sizes (cells) with stored measurements. The one with the lowest weight is evicted first."""

SLACK = 1e-9  # the allowance for floating-point error in the test for a minimum

Floats = NDArray[np.float64]


@dataclass
class Cell:
    """The measurements taken at one cluster size, summed into the matrix and vector that least squares needs."""

    products: Floats  # X'X of the normal equations, where X has the scaled rows
    targets: Floats  # X'y, where y has the scaled measurements
    rows: float = 0.0
    """Effective number of measurements at this cluster size, after decay."""
    touched: int = 0
    """The value of `LeastSquares.seen` when this cell last got a measurement."""


@dataclass
class LeastSquares:
    """Fits the cost coefficients of one layer."""

    prior: Sequence[float]
    """The expected value of each coefficient. Must be positive."""
    spread: Sequence[float]
    """Each coefficient's standard deviation, relative to its prior."""
    floor: Sequence[float] = ()
    """Each coefficient's lower bound, relative to its prior. Defaults to 0."""
    cells: dict[Hashable, Cell] = field(default_factory=dict)
    seen: int = 0  # the number of measurements in all cells
    _solution: list[float] | None = None  # the cached result of `solve`
    _covariance: NDArray[np.floating] | None = None  # the cached covariance matrix of phi
    _free: tuple[int, ...] = ()  # the indexes of the coefficients that were above their floors in the last solution
    _new_rows: int = 0  # measurements since the last solution

    def __post_init__(self) -> None:
        assert all(value > 0 for value in self.prior), "coefficients are worked with as multiples of their priors"
        self.floor = self.floor or [0.0] * len(self.prior)
        assert len(self.floor) == len(self.prior), "each coefficient has its floor"
        assert len(self.spread) == len(self.prior), "each coefficient has its spread"

    def add(self, cell: Hashable, row: Sequence[float], target: float, noise: float) -> None:
        """Add the measurement `row @ theta = target`, whose standard deviation `noise` must be positive."""
        size = len(self.prior)
        assert len(row) == size, "a row has one entry a coefficient"
        self.seen += 1
        sums = self.cells.get(cell)
        if sums is None:
            if len(self.cells) >= MAX_CELLS:
                lightest = min(self.cells, key=lambda key: self._decay(self.cells[key]) * self.cells[key].rows)
                del self.cells[lightest]
            sums = self.cells[cell] = Cell(np.zeros((size, size)), np.zeros(size))
        decay = self._decay(sums) if sums.touched else 1.0
        if sums.rows * decay + 1 > RECENT:  # decay further, so that the cell has RECENT rows with the new one
            decay *= (RECENT - 1) / (sums.rows * decay)
        scaled = np.multiply(row, self.prior) / noise
        sums.products = sums.products * decay + scaled[:, None] * scaled  # the outer product: size x size
        sums.targets = sums.targets * decay + scaled * (target / noise)
        sums.rows = sums.rows * decay + 1
        sums.touched = self.seen
        self._new_rows += 1
        if self._new_rows >= min(STALE, sums.rows / 5):  # a cell with few rows changes quickly, so fit again sooner
            self._solution = self._covariance = None

    def _decay(self, cell: Cell) -> float:
        return math.pow(0.5, (self.seen - cell.touched) / HALF_LIFE)

    def solve(self) -> list[float]:
        """Return the fitted coefficients. The list is cached, so callers must not modify it."""
        if self._solution is None:
            products, targets = self._normal_equations()
            # Substitute phi = floor + above, which turns the bounds into above >= 0.
            above, self._free = _non_negative_minimum(products, targets - products @ self.floor, self._free)
            self._solution = ((above + self.floor) * self.prior).tolist()
            self._new_rows = 0
        return self._solution

    def deviation(self, row: Sequence[float]) -> float:
        """Return the posterior standard deviation of the prediction `row @ theta`."""
        if self._covariance is None:
            self._covariance = np.linalg.inv(self._normal_equations()[0])
        scaled = np.multiply(row, self.prior)
        return math.sqrt(max(0.0, scaled @ self._covariance @ scaled))

    def _normal_equations(self) -> tuple[Floats, Floats]:
        targets = 1.0 / np.square(self.spread)  # the prior counts as one measurement of phi = 1 per coefficient
        products = np.diag(targets)
        for cell in self.cells.values():
            weight = self._decay(cell)
            targets += weight * cell.targets
            products += weight * cell.products
        return products, targets


def _non_negative_minimum(products: Floats, targets: Floats, guess: tuple[int, ...]) -> tuple[Floats, tuple[int, ...]]:
    """Solve a non-negative least squares problem. Return the solution and the indexes of its non-zero entries.

    The solution `phi` minimises `phi @ products @ phi / 2 - targets @ phi` subject to phi >= 0.

    Args:
        products: A positive definite matrix.
        guess: The non-zero indexes to try first.
    """
    size = len(targets)
    subsets = (subset for count in range(size, -1, -1) for subset in itertools.combinations(range(size), count))
    for subset in itertools.chain([guess], subsets):
        free = list(subset)
        phi = np.zeros(size)
        phi[free] = np.linalg.solve(products[free][:, free], targets[free])
        slopes = products @ phi - targets
        slopes[free] = 0.0
        # The Karush-Kuhn-Tucker conditions: at the unique minimum, raising a zero entry does not lower the value.
        if phi.min() >= 0 and slopes.min() >= -SLACK:
            return phi, subset
    raise AssertionError("a positive definite form has a minimum")
