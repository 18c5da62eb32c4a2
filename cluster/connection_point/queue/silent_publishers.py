"""Makes a connection point's watermarks safe for the sessions whose own marks expire (`marks.py`).

A watermark can be ahead of a session that has moved here: a publication arrived for other sessions, a crash lost the
session's copy at its former home, and the publisher has not retransmitted it yet. Retransmissions precede a publisher's
new publications, so such a watermark has not advanced since the recovery. Its publisher is *silent*.

The watermarks of silent publishers are therefore *retired* before any marks expire: they are deleted, also from the
disk. A late retransmission is then new, which can repeat a publication, but never loses one. The sessions that have not
moved still discard it, by a copy of the retired watermarks that lasts until a restart.

Only a recovery puts a watermark ahead, so this happens once per recovery or start, and only if a session has marks.
"""

from collections import deque
from collections.abc import Callable, Sequence
from operator import itemgetter
from typing import Any

from cluster.helpers.empty import NO_SET
from cluster.wire.sequences import Key, Watermarks

CHECKED_PER_SECOND = 5000

_origin = itemgetter(0, 1)


class PointWatermarks(Watermarks):
    """The watermarks that all sessions of a connection point share, unless they have their own marks."""

    def __init__(self, limit: int, delete_stored: Callable[[Key], None]) -> None:
        super().__init__(limit)
        self._delete_stored = delete_stored
        self.retired = Watermarks(limit)
        self._watched: deque[Key] = deque()  # the publishers at `_since_ms`
        self._watched_upto: deque[int] = deque()  # their watermarks at that time
        self._since_ms: int | None = None  # None from a recovery or the start, until a session has marks

    def _evict(self) -> None:
        key, _ = self._upto.popitem(last=False)
        self._delete_stored(key)  # it cannot be retired any more, and a restart would bring it back

    def recover(self) -> None:
        self._watched, self._watched_upto, self._since_ms = deque(), deque(), None

    def watch(self, now_ms: int) -> None:
        """Start to measure the publishers' silence. Call this before the expiry period of a session's marks starts."""
        if self._since_ms is None:
            # The OrderedDict's own iterators hash each key. For a million, that takes nearly `timing.role_lost_ms`.
            self._watched, self._watched_upto = deque(dict.keys(self._upto)), deque(dict.values(self._upto))
            self._since_ms = now_ms

    def must_retire(self, now_ms: int, away_ms: int) -> bool:
        """Return whether `retire` has work to do, until when no marks may expire."""
        return bool(self._watched) and self._since_ms is not None and now_ms - self._since_ms > away_ms

    def retire(self) -> None:
        """Retire the next few watermarks that have not advanced."""
        for _ in range(min(len(self._watched), CHECKED_PER_SECOND)):
            if self.upto(key := self._watched.popleft()) <= self._watched_upto.popleft():
                self.retired.raise_to(key, self._upto.pop(key, 0))
                self._delete_stored(key)

    def late(self, runs: Sequence[tuple[Any, ...]], run_of: Sequence[int], sequences: Sequence[int]) -> set[int]:
        """Return the indices of the publications that a retired watermark covers. Call this after `take`."""
        if not self.retired or self.retired._upto.keys().isdisjoint(map(_origin, runs)):
            return NO_SET
        retired = self.retired.of(runs)
        for key, upto in retired.items():
            if self.upto(key) >= upto:  # it has caught up
                self.retired.discard(key)
        return {at for at, run in enumerate(run_of) if sequences[at] <= retired[runs[run][:2]]}
