"""Samples the attribute names and types of recent publications.

The sample lets the broker warn a client whose filter cannot match anything, for example because of a misspelt name. The
first ALL publications are inspected, and after that at most PER_BATCH per batch, at about 2 us each. Once PER_TICK
have been inspected, further batches are skipped until the next tick. The sample covers the last HALF to 2 * HALF
inspected publications, in bounded memory (`language/fitting.py`).
"""

import msgspec

from cluster.language.fitting import Seen
from cluster.wire import columns
from cluster.wire.content import CONTENT, take_content

ALL = 1024
PER_BATCH = 8
PER_TICK = 8
STEP_LEAST = 64
"""In a large batch, sample at most one in this many publications."""
HALF = 1 << 13
COUNTED_TOGETHER, SMALL_BYTES = 32, 4096
"""The samples of batches up to this size are inspected together. One alone takes many times as long, in cold caches."""

_decode = msgspec.msgpack.Decoder(dict[str, object]).decode


class RecentAttributes:
    """The attribute names and types in one matcher's sample of recent publications. Old samples are forgotten."""

    def __init__(self) -> None:
        self._present = Seen()  # the half of the sample that is being filled
        self._former = Seen()  # the previous half
        self._uncounted: list[bytes] = []  # sampled, and in neither half yet
        self._batches = self._since_tick = 0
        self.is_due = True
        """Whether the next batch should be sampled."""

    def tick(self) -> None:
        self._since_tick, self.is_due = 0, True

    def sample(self, lengths: bytes, payload: bytes) -> None:
        """Add some publications of a batch to the sample, skipping malformed ones."""
        sizes = columns.unpack(columns.UINT32, lengths)
        count = len(sizes)
        self._batches += 1
        looked_at = self._present.readings + self._former.readings + len(self._uncounted)
        takes_all = count <= (ALL if looked_at < ALL else PER_BATCH)
        step = 1 if takes_all else max(-(-count // PER_BATCH), min(count, STEP_LEAST))
        # Vary the starting index, so that periodic patterns in the input do not bias the sample.
        chosen = range(self._batches * 7919 % step, count, step)  # 7919 is an arbitrary prime
        self._since_tick += len(chosen)
        self.is_due = looked_at < ALL or self._since_tick < PER_TICK
        begin = at = 0  # `begin` is the byte offset of publication `at`
        for place in chosen:
            begin += sum(sizes[at:place])
            at = place
            self._uncounted.append(payload[begin : begin + sizes[place]])
        if len(self._uncounted) >= COUNTED_TOGETHER or len(payload) > SMALL_BYTES:
            self._count()

    def _count(self) -> None:
        for publication in self._uncounted:
            try:
                attributes = _decode(publication)
                if CONTENT in attributes:
                    take_content(attributes)
                self._present.add(attributes)
            except msgspec.DecodeError, UnicodeDecodeError, RecursionError:  # malformed, or nested too deeply
                continue
            if self._present.readings >= HALF:
                self._former, self._present = self._present, Seen()
        self._uncounted.clear()

    def seen(self) -> Seen:
        self._count()
        both = Seen()
        both.join(self._present)
        both.join(self._former)
        return both
