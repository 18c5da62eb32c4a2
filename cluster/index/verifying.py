"""Verifies the tests that the compiled index only approximates: polygons, and topic patterns such as `a/+/b/#`."""

from __future__ import annotations

from itertools import accumulate
from typing import Any

import msgpack
import numpy as np

from cluster.index.batch import DecodedBatch
from cluster.index.hits import Hits
from cluster.language.encoding import decode_normal, encode_normal
from cluster.language.holds import normal_matches
from cluster.language.normal import InPolygon, NormalForm
from cluster.language.polygon import Area, area_of
from cluster.language.topics import is_topic_test

_POLYGON, _MATCHES = b"POLYGON", b"\xa7matches"
"""Every encoded normal form with such a test contains one of these."""

ExactFilter = tuple[NormalForm, list[Area]]
"""A filter in normal form, and its polygons, which are held so that `area_of` does not parse them again."""


def approximated(encoded: bytes) -> tuple[bytes, ExactFilter | None]:
    """Remove the polygon and `matches` tests from an encoded filter.

    Returns the wider filter that remains, and the original against which its matches must be verified. The latter is
    None if there are no such tests.

    Raises:
        CodecError: The normal form is malformed.
    """
    form = decode_normal(encoded) if _POLYGON in encoded or _MATCHES in encoded else ()
    wider = form and tuple(
        tuple(atom for atom in atoms if not (isinstance(atom, InPolygon) or is_topic_test(atom))) for atoms in form
    )
    if wider == form:
        return encoded, None
    areas = [area_of(atom.area) for atoms in form for atom in atoms if isinstance(atom, InPolygon)]
    return encode_normal(wider if all(wider) else ((),)), (form, areas)  # an empty conjunction matches everything


def verified(hits: Hits, batch: DecodedBatch, filters: dict[int, ExactFilter]) -> Hits:
    """Return the matches without the false positives of approximated filters.

    `filters` has the exact filter of each subscription that is approximated.
    """
    subscriptions = hits.ids().tolist()
    if filters.keys().isdisjoint(subscriptions):
        return hits
    starts = [0, *accumulate(np.frombuffer(batch.lengths, "<u4").tolist())]
    kept = np.ones(hits.count, np.bool_)
    decoded = -1  # the index of the publication in `attributes`; none yet
    attributes: dict[str, Any] = {}
    for hit, (publication, subscription) in enumerate(zip(hits.publication.tolist(), subscriptions, strict=True)):
        if subscription in filters:
            if publication != decoded:
                decoded = publication
                attributes = msgpack.unpackb(batch.payload[starts[publication] : starts[publication + 1]])
            kept[hit] = normal_matches(filters[subscription][0], attributes)
    return hits if kept.all() else Hits.of(hits.publication[kept], hits.client[kept], hits.subscription[kept])
