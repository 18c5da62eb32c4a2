"""Matches the parts of a divided condition, or the partitions of a worker group, as one subscription.

Each such *part* subscribes to some hash buckets of a key (`rules/keys.py`). The parts with the same filter and key are
a *family*, which has one entry in the index. A hit of that entry becomes a hit of each part that has the publication's
bucket. That can be several, because both parts need the readings while a key moves. It can be none, because another
matcher may hold the part.
"""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any
from zlib import crc32

import msgspec
import numpy as np

from cluster.helpers import fast_paths
from cluster.index import Hits, Index
from cluster.messages import SUBSCRIPTION_BITS, Batch
from cluster.rules.keys import BUCKETS, Per
from cluster.rules.parser import parse_key
from cluster.wire.columns import U32, U64, UINT32, cut, unpack
from cluster.wire.draws import draws_of
from cluster.wire.rounds import unpacked

FIRST_FAMILY = 1 << 63
"""The ids of families in the index are above this one, and those of subscriptions are below it."""
PLAIN_HITS_MAX = 64
"""Up to this many hits in a batch, plain Python is faster than numpy."""

_attributes = msgspec.msgpack.Decoder(dict[str, Any]).decode


@dataclass(slots=True)
class _Family:
    normal_form: bytes
    per: Per | None
    size: int = 0
    parts: list[list[int]] = field(default_factory=lambda: [[] for _ in range(BUCKETS)])
    """The subscriptions that have each bucket."""


class DividedSubscriptions:
    """Keeps the families of one matcher in its index."""

    def __init__(self, index: Index) -> None:
        self._index = index
        self._last_id = FIRST_FAMILY
        self._ids: dict[tuple[bytes, Per | None], int] = {}
        self._families: dict[int, _Family] = {}
        self.family_of: dict[int, int] = {}
        """The family's id for each part's subscription."""

    def add(self, subscription: int, normal_form: bytes, per: str, buckets: int) -> None:
        """Add a part that is not present."""
        identity = normal_form, parse_key(per)
        if (id_ := self._ids.get(identity)) is None:
            id_ = self._ids[identity] = self._last_id = self._last_id + 1
            self._families[id_] = _Family(*identity)
            self._index.add_encoded(id_, normal_form, id_ >> SUBSCRIPTION_BITS)
        self.family_of[subscription], family = id_, self._families[id_]
        family.size += 1
        for bucket, parts in enumerate(family.parts):
            if buckets >> bucket & 1:
                parts.append(subscription)

    def remove(self, subscription: int) -> None:
        family = self._families[id_ := self.family_of.pop(subscription)]
        family.size -= 1
        for parts in family.parts:
            if subscription in parts:
                parts.remove(subscription)
        if not family.size:
            del self._families[id_], self._ids[family.normal_form, family.per]
            self._index.remove(id_)

    def resolve(self, hits: Hits, batch: Batch) -> Hits:
        """Replace the hits of families with those of their parts."""
        if fast_paths.ENABLED and hits.count <= PLAIN_HITS_MAX:
            return self._resolve_few(hits, batch)
        is_family = hits.subscription >= np.uint64(FIRST_FAMILY)
        if not is_family.any():
            return hits
        found = zip(hits.publication[is_family].tolist(), hits.subscription[is_family].tolist(), strict=True)
        places, chosen = self._choose(found, batch)
        publication = np.concatenate([hits.publication[~is_family], np.array(places, U32)])
        subscription = np.concatenate([hits.subscription[~is_family], np.array(chosen, U64)])
        order = np.lexsort((subscription, publication))
        subscription = subscription[order]
        return Hits.of(publication[order], subscription.astype(np.int64) >> SUBSCRIPTION_BITS, subscription)

    def _resolve_few(self, hits: Hits, batch: Batch) -> Hits:
        ids = hits.ids().tolist()
        if max(ids) < FIRST_FAMILY:
            return hits
        spans = pairwise([*hits.runs.tolist(), (0, 0, len(ids))])
        found = [(place, id_) for (place, _, first), (_, _, end) in spans for id_ in ids[first:end]]
        chosen = zip(*self._choose([one for one in found if one[1] >= FIRST_FAMILY], batch), strict=True)
        found = sorted([*chosen, *[one for one in found if one[1] < FIRST_FAMILY]])
        firsts: dict[tuple[int, int], int] = {}  # by (position in the batch, client)
        for at, (place, id_) in enumerate(found):
            firsts.setdefault((place, id_ >> SUBSCRIPTION_BITS), at)
        runs = np.array([(*run, at) for run, at in firsts.items()], np.int64).reshape(-1, 3)
        return Hits(np.array([id_ for _, id_ in found], U64), runs)

    def _choose(self, found: Iterable[tuple[int, int]], batch: Batch) -> tuple[list[int], list[int]]:
        """Convert pairs of a position in the batch and a family to a column of positions and one of parts."""
        matched: defaultdict[int, list[int]] = defaultdict(list)
        for place, id_ in found:
            matched[id_].append(place)
        buckets = _Buckets(batch)
        places: list[int] = []
        chosen: list[int] = []
        for id_, own in matched.items():
            family = self._families[id_]
            known = buckets.of(family.per, own)
            places += [place for place in own for _ in family.parts[known[place]]]
            chosen += [part for place in own for part in family.parts[known[place]]]
        return places, chosen


class _Buckets:
    """Computes the buckets of a batch's publications, once for each kind of key."""

    def __init__(self, batch: Batch) -> None:
        self._runs = batch.runs
        self._payloads = cut(batch.payload, unpack(UINT32, batch.lengths))
        self._known: defaultdict[Per | None, dict[int, int]] = defaultdict(dict)

    def of(self, per: Per | None, places: list[int]) -> dict[int, int]:
        """Return the buckets by position in the batch, for at least these positions."""
        known, payloads = self._known[per], self._payloads
        if per is None and not known:  # a worker group without a key
            known.update(enumerate(draw % BUCKETS for run in unpacked(self._runs) for draw in draws_of(run)))
        elif per is not None:
            runs = unpacked(self._runs) if per.needs_publisher else ()
            publishers = [run.publisher for run in runs for _ in range(run.count)]
            for place in places:
                if place not in known:
                    key = per.key(_attributes(payloads[place]), publishers[place] if runs else "")
                    # The part with bucket 0 counts the readings without a key as skipped.
                    known[place] = 0 if key is None else crc32(key) % BUCKETS
        return known
