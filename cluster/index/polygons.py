"""Verifies polygon filters, which the compiled index matches only by their bounding boxes."""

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

_MARK = b"POLYGON"
"""Every encoded normal form with a polygon contains these bytes."""

PolygonFilter = tuple[NormalForm, list[Area]]
"""A filter in normal form, together with its parsed polygons.

Holding the polygons keeps `area_of` from parsing them again.
"""


def without_polygons(encoded: bytes) -> tuple[bytes, PolygonFilter | None]:
    """Remove the polygon tests from an encoded filter.

    Returns the wider filter that remains, and the original against which its matches must be verified. The latter is
    None if there are no polygons.

    Raises:
        CodecError: The normal form is malformed.
    """
    form = decode_normal(encoded) if _MARK in encoded else ()
    areas = [area_of(atom.area) for atoms in form for atom in atoms if isinstance(atom, InPolygon)]
    if not areas:
        return encoded, None
    wider = tuple(tuple(atom for atom in atoms if not isinstance(atom, InPolygon)) for atoms in form)
    return encode_normal(wider if all(wider) else ((),)), (form, areas)


def verified(hits: Hits, batch: DecodedBatch, filters: dict[int, PolygonFilter]) -> Hits:
    """Return the matches without the false positives of polygon filters.

    `filters` has the exact filter of each subscription that contains a polygon.
    """
    subscriptions = hits.ids().tolist()
    if filters.keys().isdisjoint(subscriptions):
        return hits
    starts = [0, *accumulate(np.frombuffer(batch.lengths, "<u4").tolist())]
    kept = np.ones(hits.count, np.bool_)
    decoded = -1
    attributes: dict[str, Any] = {}
    for hit, (publication, subscription) in enumerate(zip(hits.publication.tolist(), subscriptions, strict=True)):
        if subscription in filters:
            if publication != decoded:
                decoded = publication
                attributes = msgpack.unpackb(batch.payload[starts[publication] : starts[publication + 1]])
            kept[hit] = normal_matches(filters[subscription][0], attributes)
    return hits if kept.all() else Hits.of(hits.publication[kept], hits.client[kept], hits.subscription[kept])
