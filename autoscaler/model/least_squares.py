"""Least squares for coefficients that have an expected value, the prior, and cannot be negative.

The fit learns one measurement, a row, at a time, and forgets old ones slowly. `theta` are the coefficients.

Units: the fit works with phi = theta / prior, so that microseconds and picoseconds weigh the same. Before the first row
phi is 1, with the given spread. A coefficient that no row has measured stays at its prior. If only the sum of two
coefficients was ever measured, each gets a part in proportion to its prior.

Forgetting: rows are summed in cells, one for each combination of layer sizes. Within a cell only the last RECENT rows
or so count, so that a machine that became slower is noticed within minutes. A cell that gets no rows loses half its
weight in HALF_LIFE rows of other cells: what was measured with six matchers yesterday still counts today, even if the
cluster had two matchers all day. Plain exponential forgetting over all rows would have lost it.

Floors: no coefficient goes below a given share of its prior. The solution under this condition is exact: there are at
most five coefficients, so every choice of those that stand at their floors can be tried, the last one first.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

RECENT = 200.0
"""Rows of one cell that count in full. With a row every two seconds these are the last seven minutes."""

HALF_LIFE = 40_000.0
"""Rows in other cells after which a cell counts half. With a row every two seconds that is about a day."""

STALE = 20
"""The coefficients are computed anew after this many rows at the latest, and after each row while there are few."""

MAX_CELLS = 64
"""Cells kept; beyond, the one with the least weight is removed."""

SLACK = 1e-9

Floats = NDArray[np.float64]


@dataclass
class Cell:
    """The sums over all rows of one combination of sizes.

    rows: how many rows count. touched: how many rows of all cells had come when this cell got its last one.
    """

    products: Floats
    targets: Floats
    rows: float = 0.0
    touched: int = 0


@dataclass
class LeastSquares:
    """The coefficients of one layer.

    prior:  their expected values, each above 0. spread: the standard deviation of each, divided by its prior.
    floor:  the least value of each, divided by its prior; 0 if not given.
    """

    prior: Sequence[float]
    spread: Sequence[float]
    floor: Sequence[float] = ()
    cells: dict[Hashable, Cell] = field(default_factory=dict)
    seen: int = 0
    _solved: list[float] | None = None
    _inverted: Floats | None = None
    _kept: tuple[int, ...] = ()
    _since: int = 0

    def __post_init__(self) -> None:
        assert all(value > 0 for value in self.prior), "coefficients are worked with as multiples of their priors"
        self.floor = self.floor or [0.0] * len(self.prior)
        assert len(self.floor) == len(self.prior), "each coefficient has its floor"
        assert len(self.spread) == len(self.prior), "each coefficient has its spread"

    def add(self, cell: Hashable, row: Sequence[float], target: float, noise: float) -> None:
        """Learn that the sum of row[i] * theta[i] was `target`, with a standard deviation of `noise`, above 0."""
        size = len(self.prior)
        assert len(row) == size, "a row has one entry a coefficient"
        self.seen += 1
        held = self.cells.get(cell)
        if held is None:
            if len(self.cells) >= MAX_CELLS:
                lightest = min(self.cells, key=lambda key: self._weight(self.cells[key]) * self.cells[key].rows)
                del self.cells[lightest]
            held = self.cells[cell] = Cell(np.zeros((size, size)), np.zeros(size))
        keep = self._weight(held) if held.touched else 1.0
        if held.rows * keep + 1 > RECENT:
            keep *= (RECENT - 1) / (held.rows * keep)
        scaled = np.multiply(row, self.prior) / noise
        held.products = held.products * keep + scaled[:, None] * scaled
        held.targets = held.targets * keep + scaled * (target / noise)
        held.rows = held.rows * keep + 1
        held.touched = self.seen
        self._since += 1
        if self._since >= min(STALE, held.rows / 5):
            self._solved = self._inverted = None

    def _weight(self, cell: Cell) -> float:
        return math.pow(0.5, (self.seen - cell.touched) / HALF_LIFE)

    def solve(self) -> list[float]:
        """Return the coefficients, each at least its floor; the caller leaves the list as it is."""
        if self._solved is None:
            products, targets = self._sums()
            # As multiples above the floors none is below 0.
            above, self._kept = _minimum(products, targets - products @ self.floor, self._kept)
            self._solved = ((above + self.floor) * self.prior).tolist()
            self._since = 0
        return self._solved

    def deviation(self, row: Sequence[float]) -> float:
        """Return the standard deviation of the sum of row[i] * theta[i] that follows from noise and prior."""
        if self._inverted is None:
            self._inverted = np.linalg.inv(self._sums()[0])
        scaled = np.multiply(row, self.prior)
        return math.sqrt(max(0.0, scaled @ self._inverted @ scaled))

    def _sums(self) -> tuple[Floats, Floats]:
        targets = 1.0 / np.square(self.spread)
        products = np.diag(targets)
        for cell in self.cells.values():
            weight = self._weight(cell)
            targets += weight * cell.targets
            products += weight * cell.products
        return products, targets


def _minimum(products: Floats, targets: Floats, guess: tuple[int, ...]) -> tuple[Floats, tuple[int, ...]]:
    """Minimise `phi @ products @ phi / 2 - targets @ phi` subject to phi >= 0; return phi and its non-zero indexes.

    Args:
        products: A positive definite matrix.
        guess: The non-zero indexes to try first.
    """
    size = len(targets)
    subsets = (kept for count in range(size, -1, -1) for kept in itertools.combinations(range(size), count))
    for kept in itertools.chain([guess], subsets):
        free = list(kept)
        phi = np.zeros(size)
        phi[free] = np.linalg.solve(products[free][:, free], targets[free])
        slopes = products @ phi - targets
        slopes[free] = 0.0
        # The Karush-Kuhn-Tucker conditions: at the unique minimum, raising a zero entry does not lower the value.
        if phi.min() >= 0 and slopes.min() >= -SLACK:
            return phi, kept
    raise AssertionError("a positive definite form has a minimum")
