"""A brute-force reference for the index, which tests every subscription against every publication.

Keep it simple. It decodes publications with msgpack, so that it also cross-checks `cluster/index/kernel/walk.py`.
"""

import numpy as np

from cluster.index.batch import DecodedBatch
from cluster.index.hits import Hits
from cluster.index.memory import ReusableBuffer
from cluster.language.encoding import decode_normal
from cluster.language.holds import normal_matches
from cluster.language.normal import NormalForm


class Scan:
    """A brute-force matcher with the same interface and results as `Index`."""

    def __init__(self) -> None:
        self._subscriptions: dict[int, tuple[int, NormalForm]] = {}
        self.matched = self.match_ns = 0

    def add(self, subscription: int, normal_form: NormalForm, client: int) -> None:
        self._subscriptions[subscription] = (client, normal_form)

    def add_encoded(self, subscription: int, normal_form: bytes, client: int) -> None:
        """Add a subscription from its encoded normal form. Raises CodecError if the encoding is invalid."""
        self.add(subscription, decode_normal(normal_form), client)

    def remove(self, subscription: int) -> bool:
        return self._subscriptions.pop(subscription, None) is not None

    def match(self, batch: DecodedBatch, buffer: ReusableBuffer | None = None, work_max: int | None = None) -> Hits:
        """Return the matching subscriptions of each publication in the batch. `buffer` and `work_max` are ignored."""
        del buffer, work_max
        self.matched = batch.count
        rows: list[tuple[int, int, int]] = []
        for place, attributes in enumerate(batch.publications()):
            if attributes is None:
                continue
            rows.extend(
                (place, client, subscription)
                for subscription, (client, normal_form) in self._subscriptions.items()
                if normal_matches(normal_form, attributes)
            )
        rows.sort()
        return Hits.of(
            np.array([row[0] for row in rows], dtype=np.uint32),
            np.array([row[1] for row in rows], dtype=np.int64),
            np.array([row[2] for row in rows], dtype=np.uint64),
        )

    def export_statistics(self) -> bytes | None:
        """Return None, because a brute-force matcher learns nothing."""
        return None

    def fold(self, units: int = 0) -> bool:
        """Do nothing, because a brute-force matcher needs no maintenance."""
        return False

    def memory_bytes(self) -> int:
        """Return a rough estimate of 100 bytes per subscription, excluding its normal form."""
        return 100 * len(self._subscriptions)

    def __len__(self) -> int:
        return len(self._subscriptions)
