"""Which attributes recent publications have, and of which types, from a sample.

With it a client is told that its filter cannot match anything that is published, for example because of a misspelt
name. The matchers of a copy see the same publications, so one matcher of each copy is asked. The first ALL publications
are counted, and after that, or of a larger batch, at most PER_BATCH of each batch: all of them at low rates, some
hundred a second at high ones, at about two microseconds each. The memory is bounded (`language/fitting.py`), and covers
the last HALF to twice HALF of those counted.
"""

from __future__ import annotations

import msgspec

from cluster.language.fitting import Seen
from cluster.wire import columns
from cluster.wire.content import CONTENT, take_content

ALL = 1024
PER_BATCH = 8
STEP_LEAST = 64
"""Of a batch with more than PER_BATCH publications, one in so many is counted at most; always one."""
HALF = 1 << 13

_decode = msgspec.msgpack.Decoder(dict[str, object]).decode


class RecentAttributes:
    """The sample of one matcher. _present: the newest, up to HALF. _former: the HALF before them."""

    def __init__(self) -> None:
        self._present = Seen()
        self._former = Seen()
        self._batches = 0

    def sample(self, lengths: bytes, payload: bytes) -> None:
        """Look at some publications of a batch; those that are not well-formed are passed over."""
        sizes = columns.unpack(columns.UINT32, lengths)
        count = len(sizes)
        self._batches += 1
        looked_at = self._present.readings + self._former.readings
        takes_all = count <= (ALL if looked_at < ALL else PER_BATCH)
        step = 1 if takes_all else max(-(-count // PER_BATCH), min(count, STEP_LEAST))
        # Each batch begins at another place, as publications come in patterns.
        chosen = range(self._batches * 7919 % step, count, step)
        begin = at = 0
        for place in chosen:
            begin += sum(sizes[at:place])
            at = place
            try:
                attributes = _decode(payload[begin : begin + sizes[place]])
                if CONTENT in attributes:
                    take_content(attributes)
                self._present.add(attributes)
            except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):  # the last for lists in lists in lists
                continue
        if self._present.readings >= HALF:
            self._former, self._present = self._present, Seen()

    def seen(self) -> Seen:
        """Return what was counted."""
        both = Seen()
        both.join(self._present)
        both.join(self._former)
        return both
