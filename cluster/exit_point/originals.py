"""Attaches each split message (`wire/split.py`) to its first reading, on the way to the matched output only.

`matched.stored_attributes` moves it into that row's content, where `connection_point/past/originals.py` finds it.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from cluster.messages import Run
from cluster.messages.matched import MatcherHits
from cluster.wire.columns import UINT32, cut, pack, unpack
from cluster.wire.split import with_message


def with_originals(hits: list[MatcherHits], runs: Sequence[Run]) -> list[MatcherHits]:
    """Return a batch's matches with the split messages of its runs attached."""
    messages, place = {}, 0  # by the batch position of their first reading
    for run in runs:
        if run.split:
            messages[place] = run.split
        place += run.count
    return [_attached(one, messages) for one in hits] if messages else hits


def _attached(hits: MatcherHits, messages: dict[int, bytes]) -> MatcherHits:
    matched = zip(unpack(UINT32, hits.matched), cut(hits.payload, unpack(UINT32, hits.lengths)), strict=True)
    payloads = [with_message(one, messages[place]) if place in messages else one for place, one in matched]
    return replace(hits, lengths=pack(UINT32, map(len, payloads)), payload=b"".join(payloads))
