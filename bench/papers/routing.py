"""Four ways to spread subscriptions and publications over matchers. Each finds every match exactly once.

    hash      a subscription is on one matcher, and a publication goes to all (E-SilboPS; Kittiwake's partitions)
    copies    a subscription is on all matchers, and a batch goes to one (CUPUS; Kittiwake's copies)
    range     a matcher owns a range of one attribute (BlueDove and SEMAS, as section 3 of E-SilboPS describes them)
    quadrant  a matcher owns cells of a quadtree over two attributes, assigned by a hash (Quad-PubSub in the SPS thesis)

With `range` and `quadrant` a publication goes to the one owner of its value, and a subscription to the owners of all
values that it can match. So a subscription that does not bound the attribute is on all matchers, and a publication
that lacks the attribute can go to any.
"""

import bisect
import itertools
import math
import struct
import zlib
from collections.abc import Iterable, Sequence
from typing import Protocol

import msgspec
import numpy as np

from bench.papers.boxes import Box
from bench.papers.measuring import Batch, Numbers
from bench.workloads import Publication

QUADTREE_LEVELS = 4
"""The depth of the quadtree that divides the space among matchers: 85 regions, of which 64 are leaves."""


class Routing(Protocol):
    """A scheme that assigns subscriptions and publications to matchers."""

    def holders(self, subscription: int, box: Box) -> Iterable[int]:
        """Return the matchers that store a subscription."""

    def route(self, number: int, batch: Batch) -> list[tuple[int, Batch]]:
        """Split the batch with this sequence number into (matcher, batch) pairs."""


class Hash:
    """Routing that gives each matcher a share of the subscriptions, and all publications."""

    def __init__(self, matchers: int) -> None:
        self._matchers = matchers

    def holders(self, subscription: int, box: Box) -> Iterable[int]:
        return (subscription % self._matchers,)

    def route(self, number: int, batch: Batch) -> list[tuple[int, Batch]]:
        return [(matcher, batch) for matcher in range(self._matchers)]


class Copies:
    """Routing that gives each matcher all subscriptions, and a share of the publications."""

    def __init__(self, matchers: int) -> None:
        self._matchers = matchers

    def holders(self, subscription: int, box: Box) -> Iterable[int]:
        return range(self._matchers)

    def route(self, number: int, batch: Batch) -> list[tuple[int, Batch]]:
        return [(number % self._matchers, batch)]


class Cells:
    """Routing that gives each matcher regions (cells) of the value space of some numeric attributes."""

    def __init__(self, cuts: dict[str, list[float]], owners: Numbers) -> None:
        """Set up the routing.

        Args:
            cuts: Ascending values for each attribute. A value equal to a cut belongs to the cell above it.
            owners: The matcher of each cell, with one axis for each attribute.
        """
        self._cuts = cuts
        self._owners = owners
        self._matchers = int(owners.max()) + 1
        fields = [(attribute, float, math.nan) for attribute in cuts]
        position = msgspec.defstruct("Position", fields, gc=False)
        self._decoder = msgspec.msgpack.Decoder(list[position])  # type: ignore[valid-type]

    def holders(self, subscription: int, box: Box) -> Iterable[int]:
        cells = []
        for attribute, cuts in self._cuts.items():
            low, high = box.get(attribute, (-math.inf, math.inf))
            cells.append(slice(bisect.bisect_right(cuts, low), bisect.bisect_right(cuts, high) + 1))
        return set(self._owners[tuple(cells)].ravel().tolist())

    def route(self, number: int, batch: Batch) -> list[tuple[int, Batch]]:
        # Prepend a msgpack array header, so that one call decodes the routing attributes of the whole batch.
        positions = self._decoder.decode(struct.pack(">BI", 0xDD, len(batch.numbers)) + batch.payload)
        cells = []
        for attribute, cuts in self._cuts.items():
            values = np.array([getattr(position, attribute) for position in positions])
            cells.append(np.where(np.isnan(values), batch.numbers % (len(cuts) + 1), np.digitize(values, cuts)))
        owners = self._owners[tuple(cells)]
        lengths = np.frombuffer(batch.lengths, "<u4")
        payload = batch.payload
        pieces = [payload[begin:end] for begin, end in itertools.pairwise([0, *lengths.cumsum().tolist()])]
        parts = []
        for matcher in range(self._matchers):
            rows = np.flatnonzero(owners == matcher)
            if len(rows):
                joined = b"".join([pieces[row] for row in rows.tolist()])
                parts.append((matcher, Batch(batch.numbers[rows], lengths[rows].tobytes(), joined)))
        return parts


def by_range(attribute: str, sample: list[Publication], matchers: int) -> Cells:
    """Return a routing scheme that gives each matcher one value range of an attribute.

    The ranges divide the sample's publications equally.
    """
    cuts = np.quantile(values_of(attribute, sample), np.arange(1, matchers) / matchers)
    return Cells({attribute: cuts.tolist()}, np.arange(matchers))


def by_quadrant(
    attributes: Sequence[str], sample: list[Publication], matchers: int, levels: int = QUADTREE_LEVELS
) -> Cells:
    """Return a routing scheme that splits the map into a grid of cells and spreads them over the matchers.

    The cells are the leaves of a quadtree over the sample's area. They are spread evenly, by hash.
    """
    side = 2 ** (levels - 1)
    cuts = {}
    for attribute in attributes:
        values = values_of(attribute, sample)
        cuts[attribute] = np.linspace(min(values), max(values), side + 1)[1:-1].tolist()
    ranks = np.argsort([zlib.crc32(b"cell %d" % cell) for cell in range(side * side)]).argsort()
    return Cells(cuts, (ranks % matchers).reshape(side, side))


def values_of(attribute: str, sample: list[Publication]) -> list[float]:
    """Return the attribute's numeric values in the sample."""
    return [value for one in sample if isinstance(value := one.get(attribute), int | float)]
