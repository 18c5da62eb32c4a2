"""Copies what one index has learnt about the publications to another, which then files new filters well from the start.

The statistics (`kernel/filing.py`) only choose where a conjunction is stored, so they never change what matches. Each
index numbers its attributes and predicates itself, so the statistics identify them by name and value.
"""

import mmap

import msgspec
import numpy as np

from cluster.index import kernels
from cluster.index.kernel import layout
from cluster.index.kernel.structures import BODY_DATA, BODY_LENGTH, SAMPLE_COUNT, SAMPLE_VALUES
from cluster.index.memory import address

PUBLICATIONS_MAX = 1024
"""Exported statistics weigh as much as this many publications, so that the importer's own soon outweigh them."""
ITEMS_MAX = 1024
"""Only this many attributes, and this many predicates, are exported: the most frequent ones."""
TEXT_BYTES_MAX = 512
"""Attributes and predicates with a longer name or string are not exported, which limits the statistics to 2 MB."""
_FREED = 0xFFFFFFFF  # the A_USES of an attribute id that is not in use


class PredicateStatistics(msgspec.Struct, frozen=True, array_like=True):
    """How often an equality, a prefix or a suffix was true. `kernel/predicates.py` describes the first four fields."""

    type: int
    kind: int
    bits: int
    body: bytes | None
    seen: float
    """The number of publications that made it true."""


class AttributeStatistics(msgspec.Struct, frozen=True, array_like=True):
    name: bytes
    seen: float
    """The number of publications that had the attribute."""
    sample: list[float]
    """Some of its numeric values in ascending order, or none if few filters use it."""
    wanted: int
    """How many more published values the sample needs to be complete (A_WANTED)."""
    predicates: list[PredicateStatistics]


class Statistics(msgspec.Struct, frozen=True, array_like=True):
    publications: float
    """The number of publications to which the counts refer."""
    attributes: list[AttributeStatistics]


class Selectivity:
    """Reads and writes the statistics in the memory of one index."""

    def __init__(self, memory: mmap.mmap) -> None:
        self._memory = memory
        self._words = np.frombuffer(memory, np.int64)
        self._doubles = np.frombuffer(memory, np.float64)
        self._halves = np.frombuffer(memory, np.uint32)
        self._m = address(self._words)
        self.pinned_attributes: list[int] = []
        """The adopted attributes. The index would otherwise delete them, because no filter uses them yet."""
        self.pinned_predicates: list[int] = []

    def export(self) -> Statistics | None:
        total = float(self._doubles[layout.H_TOTAL >> 3])
        if not total:
            return None
        publications = min(total / float(self._doubles[layout.H_WEIGHT >> 3]), PUBLICATIONS_MAX)
        scale = publications / total
        predicates = self._frequent_predicates(scale)
        ids = np.arange(1, self._word(layout.H_ATTRIBUTES) + 1)
        ids = ids[self._halves[(layout.A_USES >> 2) + ids] != _FREED]
        attributes = []
        for attribute, seen in self._most_seen(layout.A_SEEN, ids):
            name = self._body(self._word(layout.A_NAME, attribute))
            if len(name) <= TEXT_BYTES_MAX:
                sample, wanted = self._sample(attribute), int(self._halves[(layout.A_WANTED >> 2) + attribute])
                attributes.append(
                    AttributeStatistics(name, scale * seen, sample, wanted, predicates.get(attribute, []))
                )
        return Statistics(publications, attributes)

    def _frequent_predicates(self, scale: float) -> dict[int, list[PredicateStatistics]]:
        """Return the statistics of the predicates that were true most often, by attribute."""
        ids = np.arange(1, self._word(layout.H_PREDICATES) + 1)
        ids = ids[self._words[(layout.P_META >> 3) + ids] != 0]
        found: dict[int, list[PredicateStatistics]] = {}
        for predicate, seen in self._most_seen(layout.P_SEEN, ids):
            meta, ref = self._word(layout.P_META, predicate), self._word(layout.P_BODY, predicate)
            body = self._body(ref) if ref else None
            if len(body or b"") <= TEXT_BYTES_MAX:
                bits = self._word(layout.P_KEY, predicate)
                one = PredicateStatistics(meta & 0xFF, meta >> 8 & 0xFF, bits, body, scale * seen)
                found.setdefault(meta >> 16, []).append(one)
        return found

    def _most_seen(self, region: int, ids: np.ndarray) -> list[tuple[int, float]]:
        """Return up to ITEMS_MAX of the ids with their counts in `region`: the highest counts, and none that is 0."""
        counts = self._doubles[(region >> 3) + ids]
        places = np.flatnonzero(counts)
        places = places[np.argsort(-counts[places], kind="stable")[:ITEMS_MAX]]
        return list(zip(ids[places].tolist(), counts[places].tolist(), strict=True))

    def _sample(self, attribute: int) -> list[float]:
        if not (ref := self._word(layout.A_SAMPLE, attribute)):
            return []
        first = (ref + SAMPLE_VALUES) >> 3
        values: list[float] = self._doubles[first : first + self._word(ref + SAMPLE_COUNT)].tolist()
        return values

    def adopt(self, statistics: Statistics) -> None:
        """Start from another index's statistics, unless this one has some already."""
        if self._doubles[layout.H_TOTAL >> 3]:
            return
        # No publication has raised the weight above 1 yet, so the counts need no scaling.
        self._doubles[layout.H_TOTAL >> 3] = statistics.publications
        for one in statistics.attributes:
            attribute = kernels.pin(self._m, one.name, len(one.name))
            self.pinned_attributes.append(attribute)
            self._doubles[(layout.A_SEEN >> 3) + attribute] = one.seen
            if one.sample:
                ref = kernels.create_sample(self._m, attribute)
                first = (ref + SAMPLE_VALUES) >> 3
                self._doubles[first : first + len(one.sample)] = one.sample
                self._words[(ref + SAMPLE_COUNT) >> 3] = len(one.sample)
                self._halves[(layout.A_WANTED >> 2) + attribute] = one.wanted
            for test in one.predicates:
                size = -1 if test.body is None else len(test.body)
                predicate = kernels.pin_predicate(self._m, attribute, test.type, test.kind, test.bits, test.body, size)
                self.pinned_predicates.append(predicate)
                self._doubles[(layout.P_SEEN >> 3) + predicate] = test.seen

    def unpin(self) -> None:
        """Let the index delete the adopted attributes and predicates that none of its filters uses."""
        while self.pinned_predicates:
            kernels.unpin_predicate(self._m, self.pinned_predicates.pop())
        while self.pinned_attributes:
            kernels.unpin(self._m, self.pinned_attributes.pop())

    def _word(self, region: int, item: int = 0) -> int:
        return int(self._words[(region >> 3) + item])

    def _body(self, ref: int) -> bytes:
        return self._memory[ref + BODY_DATA : ref + BODY_DATA + self._word(ref + BODY_LENGTH)]
