"""The Python interface of the matching index.

A filter's normal form is a few conjunctions. Each conjunction is stored in one cluster (`tiles.py`), keyed by a
predicate or an attribute that a matching publication must have. Conjunctions of the same shape share a cluster that
stores their ranges as columns of an R-tree. Others are filed under their most selective part (`filing.py`) and then
verified (`records.py`). Equalities, sets and string conditions are interned predicates (`predicates.py`).

A hit sets a bit at the subscription's position in (client, id) order, so scanning the bits yields sorted, distinct hits
(`order.py`). All state is in one memory mapping (`layout.py`) and changes incrementally, so no call pauses for a
rebuild. All loops are compiled (`kernels.py`); this module only sizes result buffers and releases unused pages.
"""

import mmap
import struct

import msgspec
import numpy as np

from cluster.index import kernels
from cluster.index.batch import DecodedBatch
from cluster.index.computing import IN_PYTHON_NS, Computations, extended
from cluster.index.hits import HEAD, Found, Hits, empty_hits, joined
from cluster.index.kernel import layout, outcomes
from cluster.index.memory import Memory, ReusableBuffer, address
from cluster.index.selectivity import Selectivity, Statistics
from cluster.index.verifying import ExactFilter, approximated, verified
from cluster.language.encoding import decode_normal, encode_normal
from cluster.language.normal import NUMBER, Kinds, NormalForm

_SIGN = 1 << 63
_MODULUS = 1 << 64
_UNLIMITED_NS = 1 << 62
_FOLD_UNITS = 512
_ROWS_MIN = 256  # spare capacity of a result buffer, in hits
_TRIM_EVERY = 1024  # removals between two releases of unused pages


class Index:
    """Finds the subscriptions that match publications. Not thread-safe."""

    def __init__(self) -> None:
        self._map = layout.reserve()
        self._view = np.frombuffer(self._map, dtype=np.int64)
        self._m = address(self._view)
        self._rows_per_publication = 4.0  # a moving average of the hits, which sizes the result buffer
        self.matched = 0
        """How many leading publications of its batch the last `match` has covered."""
        self.match_ns = 0
        """The time of the last `match`, estimated from counts and therefore the same in every run."""
        self._removals = 0
        self._exact: dict[int, ExactFilter] = {}  # by subscription
        self._computations = Computations(self._view)
        self._selectivity = Selectivity(self._map)
        self._touched: dict[int, int] = {}  # by a region's start: how many of its bytes may occupy memory
        for index, size in enumerate(layout.POOL_SIZES):
            self._set(layout.H_POOL_BYTES + 8 * index, size)
        self._map[layout.H_WEIGHT : layout.H_WEIGHT + 8] = struct.pack("<d", 1.0)

    def add(self, subscription: int, normal_form: NormalForm, client: int) -> None:
        self.add_encoded(subscription, encode_normal(normal_form), client)

    def add_encoded(self, subscription: int, normal_form: bytes, client: int) -> None:
        """Atomically add or replace a subscription. Takes a few microseconds, regardless of the index's size.

        Args:
            subscription: An id below 2**64.
            normal_form: The output of `encode_normal`.
            client: A client number below 2**63.

        Raises:
            CodecError: The normal form is malformed.
            ValueError: An id is out of range, or the form exceeds 16 MiB, about 80,000 bytes per string, or 2,500 atoms
                per conjunction. The index is unchanged.
        """
        if not 0 <= subscription < _MODULUS or not 0 <= client < _SIGN:
            raise ValueError(f"subscription {subscription} or client {client} is out of range")
        normal_form, exact = approximated(normal_form, self._computations)
        size = len(normal_form)
        if size > layout.ENCODED_BYTES:
            raise ValueError(f"a normal form of {size} bytes is larger than {layout.ENCODED_BYTES}")
        if subscription >= _SIGN:  # the compiled code takes signed integers
            subscription -= _MODULUS
        outcome = kernels.add(self._m, subscription, client, normal_form, size)
        if outcome != outcomes.PACKED:
            # The compiled parser accepts only the canonical encoding. Let Python reject or re-encode the input.
            again = encode_normal(decode_normal(normal_form))
            outcome = kernels.add(self._m, subscription, client, again, len(again))
            assert outcome != outcomes.NOT_UNDERSTOOD, f"the normal form {again!r} is not understood"
        if outcome == outcomes.TOO_LARGE:
            raise ValueError("a string, set or conjunction of the normal form is too large for the index")
        if outcome == outcomes.TOO_MANY_ATTRIBUTES:
            raise MemoryError("the index knows as many attributes as it can")
        if exact is not None and exact.computations:
            self._computations.assign(subscription % _MODULUS, exact.computations, exact.deferred)
        elif subscription % _MODULUS in self._computations.used_by:
            self._computations.assign(subscription % _MODULUS, {}, set())
        if exact is not None and exact.is_widened:
            self._exact[subscription % _MODULUS] = exact
        elif self._exact:
            self._exact.pop(subscription % _MODULUS, None)

    def remove(self, subscription: int) -> bool:
        if not 0 <= subscription < _MODULUS:
            return False
        self._exact.pop(subscription, None)
        if subscription in self._computations.used_by:
            self._computations.assign(subscription, {}, set())
        if subscription >= _SIGN:  # the compiled code takes signed integers
            subscription -= _MODULUS
        if not kernels.remove(self._m, subscription):
            return False
        self._removals += 1
        if self._removals % _TRIM_EVERY == 0:
            self._trim()
        return True

    def match(self, batch: DecodedBatch, buffer: ReusableBuffer | None = None, work_max: int | None = None) -> Hits:
        """Return the matching subscriptions of each publication in the batch, and set `matched` and `match_ns`.

        While the index corrects a bad filing, the call also spends about as long on that as on searching, and at most
        1 ms per publication.

        Args:
            buffer: Memory for the hits, which are then valid only until its next use.
            work_max: Match only the leading publications, at least one, that take about this many nanoseconds by the
                estimate of `match_ns`. Computing and verifying in Python may each take as long again.
        """
        self.matched = self.match_ns = 0
        if batch.count == 0:
            return empty_hits()
        if self._selectivity.pinned_attributes:
            self._selectivity.unpin()
        limit_ns = _UNLIMITED_NS if work_max is None else work_max
        search = self._search_computed if self._computations.used_by else self._search
        hits = search(batch, buffer, limit_ns)
        if self._exact and hits.count:
            # Verification has a limit of its own. What the search has left could discard most of the hits.
            hits, stopped, cost_ns = verified(hits, batch, self._exact, limit_ns)
            self.match_ns += cost_ns
            if stopped is not None:
                self.matched = stopped
        return hits

    def _search_computed(self, batch: DecodedBatch, buffer: ReusableBuffer | None, limit_ns: int) -> Hits:
        if due := self._computations.due_in_python(batch):
            each_ns = IN_PYTHON_NS * len(due)
            count = min(max(limit_ns // each_ns, 1), batch.count)
            parts = []
            for first, part in extended(batch, due, count):
                parts.append(self._search(part, None if first else buffer, limit_ns))
                if first:
                    parts[-1].runs[:, 0] += first
                if self.matched < first + part.count:
                    break
            self.match_ns += each_ns * count
            hits = parts[0] if len(parts) == 1 else joined(parts)
        else:
            hits = self._search(batch, buffer, limit_ns)
        if not self._computations.take_undecided():
            return hits
        self.matched = 0
        return self._search_computed(batch, buffer, limit_ns)

    def _search(self, batch: DecodedBatch, buffer: ReusableBuffer | None, limit_ns: int) -> Hits:
        """Run the compiled search until `match_ns` reaches the limit, and add its publications to `matched`."""
        rows = _ROWS_MIN + int(1.125 * self._rows_per_publication * batch.count)
        parts: list[Hits] = []
        first = 0
        while True:  # if the buffer fills up, continue from publication `first` in a larger one
            # Each row needs 8 bytes for an id and 24 for a run. Untouched pages cost no memory.
            words = HEAD + 4 * rows
            memory = Memory(words) if buffer is None or parts else buffer.take(words)
            left_ns = limit_ns - self.match_ns
            self.match_ns += kernels.match(self._m, batch.payload, batch.at, first, memory.at, rows, left_ns)
            found = Found(memory, rows)
            first, needed = found.stopped
            parts.append(found)
            if not needed:
                break
            rows = max(2 * rows, 2 * needed + _ROWS_MIN)
        hits = parts[0] if len(parts) == 1 else joined(parts)
        self.matched += first
        self._rows_per_publication += 0.25 * (hits.count / first - self._rows_per_publication)
        return hits

    def export_statistics(self) -> bytes | None:
        """Return what the index has learnt about the publications, for `adopt_statistics`, or None if nothing."""
        statistics = self._selectivity.export()
        return None if statistics is None else msgspec.msgpack.encode(statistics)

    def adopt_statistics(self, exported: bytes) -> None:
        """File the filters that are added from now on by another index's statistics. This never changes what matches.

        Has no effect if this index has matched a publication or adopted statistics before. The first `match` discards
        the statistics that no filter needs by then.
        """
        self._selectivity.adopt(msgspec.msgpack.decode(exported, type=Statistics))

    def fold(self, units: int = _FOLD_UNITS) -> bool:
        """Do a step of background maintenance: re-index filters and shrink tables. Return whether more remains.

        `units` is the number of conjunctions to examine; 512 take less than 2 ms.
        """
        if kernels.sweep(self._m, units):
            return True
        if self._removals and not self._trim():
            self._removals = 0
        return self._removals > 0

    def __len__(self) -> int:
        return self._get(layout.H_SUBSCRIPTIONS)

    @property
    def work(self) -> int:
        """Total maintenance work so far (words moved, conjunctions examined). Tests use it to bound pauses."""
        return self._get(layout.H_WORK)

    @property
    def wasted_verifications(self) -> int:
        """How often a conjunction was verified and did not match. Tests use it to recognise a bad filing."""
        return self._get(layout.H_WASTED)

    def memory_bytes(self) -> int:
        """Return the memory in use: the pages up to the last item of each region."""
        return sum(-(-end // mmap.PAGESIZE) * mmap.PAGESIZE for _, end in self._regions())

    def _regions(self) -> list[tuple[int, int]]:
        """Return (start, bytes in use) of each memory region that grows with the index."""
        conjunctions = self._get(layout.H_CONJUNCTIONS) + 1
        leaves = self._get(layout.H_LEAVES)
        predicates = self._get(layout.H_PREDICATES) + 1
        attributes = self._get(layout.H_ATTRIBUTES) + 1
        clusters = self._get(layout.H_CLUSTERS) + 1
        sized = [(layout.LIVE, 16 * max(attributes, predicates)), (layout.LINKS, 8 * self._get(layout.H_LINKS))]
        sized.append((layout.COUNTERS, 4 << 18 if conjunctions > 1 << 18 else 4 * conjunctions))
        for region in (layout.C_POSITION, layout.C_SIBLING, layout.C_HASH, layout.C_NEXT):
            sized.append((region, 4 * conjunctions))
        for region in (layout.C_LEAF, layout.C_RECORD):
            sized.append((region, 8 * conjunctions))
        # A leaf of the order has 256 positions (`order.LEAF`). `layout.py` gives the item size of each region.
        for region in (layout.O_SUBSCRIPTION, layout.O_CLIENT):
            sized.append((region, 8 * 256 * leaves))
        sized.append((layout.O_FIRST, 4 * 256 * leaves))
        sized.append((layout.O_MARKS, 2 * 256 * leaves))
        for slot in range(layout.SLOTS):
            sized.append((layout.O_BITS + layout.BITS_STEP * slot, 32 * leaves))
            sized.append((layout.O_TOUCHED + layout.TOUCHED_STEP * slot, leaves))
        for region in (layout.O_COUNT, layout.O_RANK, layout.O_LEAVES):
            sized.append((region, 4 * leaves))
        for region in (layout.P_META, layout.P_KEY, layout.P_BODY, layout.P_SEEN):
            sized.append((region, 8 * predicates))
        for region in (
            layout.P_USES,
            layout.P_CLUSTERS,
            layout.P_OWNERS,
            layout.P_LISTED,
            layout.P_HASH,
            layout.P_NEXT,
        ):
            sized.append((region, 4 * predicates))
        for region in range(layout.A_NAME, layout.A_HEADS, layout.REGION_STEP):
            sized.append((region, (8 * layout.SLOTS if region == layout.A_ROW else 8) * attributes))
        for region in range(layout.K_KEY, layout.K_HEADS, layout.REGION_STEP):
            sized.append((region, 8 * clusters if region <= layout.K_ROOT else 4 * clusters))
        for region, cell in (
            (layout.C_HEADS, layout.H_ID_BUCKETS),
            (layout.P_HEADS, layout.H_PREDICATE_BUCKETS),
            (layout.A_HEADS, layout.H_ATTRIBUTE_BUCKETS),
            (layout.K_HEADS, layout.H_CLUSTER_BUCKETS),
        ):
            sized.append((region, 4 * self._get(cell)))
        for index, size in enumerate(layout.POOL_SIZES):
            used = self._get(layout.H_POOL_USED + 8 * index)
            sized.append((layout.pool_start(index), used * size))
        return sized

    def _trim(self) -> bool:
        """Release some unused pages at the regions' ends to the operating system. Return whether any were released."""
        more = False
        for start, used in self._regions():
            if start == layout.A_VERSION:
                continue  # a version that began again at 0 would validate the cached results of a former attribute
            touched = self._touched.get(start, 0)
            if used > touched:
                self._touched[start] = used
            elif touched - used > max(used // 4, 1 << 16):
                used_end = -(-(start + used) // mmap.PAGESIZE) * mmap.PAGESIZE
                length = start + touched - used_end
                # Release at most 8 MiB at a time, from the far end, to avoid a long pause.
                length = min(length, 8 << 20) // mmap.PAGESIZE * mmap.PAGESIZE
                touched_end = -(-(start + touched) // mmap.PAGESIZE) * mmap.PAGESIZE
                if length:
                    self._map.madvise(mmap.MADV_DONTNEED, touched_end - length, length)
                    self._touched[start] = touched - length
                    more = True
        return more

    def _get(self, cell: int) -> int:
        return int(self._view[cell >> 3])

    def _set(self, cell: int, value: int) -> None:
        self._view[cell >> 3] = value


def warm() -> None:
    """Load the compiled code in advance, so that the first publication does not wait for it.

    Takes one to two seconds the first time, and 0.1 s once the machine code is cached on disk.
    """
    index = Index()
    index.add(1, ((Kinds("a", NUMBER),),), 1)
    index.match(DecodedBatch.of([{"a": 1}]))
    index.fold(1)
    index.remove(1)
