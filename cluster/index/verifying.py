"""Verifies the tests that the compiled index only approximates: polygons, topic patterns and deferred terms."""

from itertools import accumulate
from typing import Any, NamedTuple

import msgpack
import numpy as np

from cluster.index.batch import DecodedBatch
from cluster.index.computing import IN_PYTHON_NS, Computations
from cluster.index.hits import Hits
from cluster.index.kernel.layout import ENCODED_BYTES
from cluster.language.computations import TERM_BYTES, Computation, with_derived, without_derived
from cluster.language.encoding import decode_normal, encode_normal
from cluster.language.holds import normal_matches
from cluster.language.normal import InPolygon, NormalForm
from cluster.language.polygon import Area, area_of
from cluster.language.topics import is_topic_test

_ATOMS_MAX = 2_000  # in a conjunction of the compiled index
_DEFERRED_CONJUNCTIONS_MAX = 16  # verifying more would cost more than the computation


class ExactFilter(NamedTuple):
    form: NormalForm
    areas: list[Area]
    """The polygons, which are held so that `area_of` does not parse them again."""
    computations: dict[str, Computation]
    deferred: set[str]
    """The computations that run only during verification."""
    is_widened: bool
    """Whether the compiled index has a wider filter, so that its hits must be verified."""


def approximated(encoded: bytes, running: Computations) -> tuple[bytes, ExactFilter | None]:
    """Return an encoded filter as the compiled index can match it, and the exact filter if it may differ.

    Terms become derived attributes. Polygons, `matches` tests and the tests of deferred computations are removed.

    Raises:
        CodecError: The normal form is malformed.
    """
    has_terms = encoded.find(TERM_BYTES) >= 0
    if not has_terms and encoded.find(b"POLYGON") < 0 and encoded.find(b"\xa7matches") < 0:
        return encoded, None
    form, computations = with_derived(decode_normal(encoded)) if has_terms else (decode_normal(encoded), {})
    known = tuple(
        tuple(atom for atom in atoms if not (isinstance(atom, InPolygon) or is_topic_test(atom))) for atoms in form
    )
    deferred = running.deferrable(computations) if has_terms and len(form) <= _DEFERRED_CONJUNCTIONS_MAX else set()
    if deferred and not all(without_derived(atoms, deferred) for atoms in known):
        deferred = set()  # every publication would have to be verified
    if has_terms and (max(map(len, known)) > _ATOMS_MAX or len(encode_normal(known)) > ENCODED_BYTES):
        deferred = set(computations)  # the rewriting has made an accepted filter too large
    wider = tuple(without_derived(atoms, deferred) for atoms in known) if deferred else known
    areas = [area_of(atom.area) for atoms in form for atom in atoms if isinstance(atom, InPolygon)]
    exact = ExactFilter(form, areas, computations, deferred, wider != form)
    return encode_normal(wider if all(wider) else ((),)), exact  # an empty conjunction matches everything


class Verified(NamedTuple):
    hits: Hits
    stopped: int | None
    """The first publication whose hits were not verified and are left out, if any."""
    cost_ns: int


def verified(hits: Hits, batch: DecodedBatch, filters: dict[int, ExactFilter], limit_ns: int) -> Verified:
    """Return the matches without the false positives of approximated filters.

    `filters` has the exact filter of each subscription that is approximated. Verification stops between two
    publications once its estimated time has reached `limit_ns`.
    """
    subscriptions = hits.ids().tolist()
    if filters.keys().isdisjoint(subscriptions):
        return Verified(hits, None, 0)
    starts = [0, *accumulate(np.frombuffer(batch.lengths, "<u4").tolist())]
    kept = np.ones(hits.count, np.bool_)
    decoded = -1  # the index of the publication in `attributes`; none yet
    attributes: dict[str, Any] = {}
    complete: dict[str, Any] = {}  # `attributes`, and those derived by the computations in `done`
    done: set[str] = set()
    stopped, cost_ns = None, 0
    for hit, (publication, subscription) in enumerate(zip(hits.publication.tolist(), subscriptions, strict=True)):
        if subscription in filters:
            if publication != decoded:
                if cost_ns and cost_ns >= limit_ns:
                    stopped = publication
                    kept &= hits.publication < stopped
                    break
                decoded = publication
                attributes = msgpack.unpackb(batch.payload[starts[publication] : starts[publication + 1]])
                complete, done = attributes.copy(), set()
            exact = filters[subscription]
            for name in exact.computations:
                if name not in done:
                    done.add(name)
                    complete |= exact.computations[name].derive(attributes)
                    cost_ns += IN_PYTHON_NS
            kept[hit] = normal_matches(exact.form, complete)
            cost_ns += IN_PYTHON_NS
    if not kept.all():
        hits = Hits.of(hits.publication[kept], hits.client[kept], hits.subscription[kept])
    return Verified(hits, stopped, cost_ns)
