"""Tracks the publishers from which a session has recently received publications.

A migrating session needs the watermarks (`marks.py`) of only these publishers, because no other can retransmit
something that the session already has. Without this list, each session would take all of its connection point's
watermarks along, and moving 5,000 devices that publish and subscribe would write 25 million rows.

A durable session stores the list with its state, so it holds a three-byte *digest* of each publisher's client id. The
session takes the watermarks of all instances with a listed digest. A collision only adds a needless watermark.

While a long list grows, it is stored as unknown. A subscriber of a fleet would otherwise store the whole list again
with each commit. After a crash in that state, a move takes all watermarks along, as it does if the list has overflowed.

A publisher stays listed for at least `durable.publisher_away_s` after its last publication and after the last recovery
or restart. `marks.py` explains why that is long enough. To that end, time is divided into periods of that length, and
the list covers the current and the previous one. No period ends while the session is migrating.
"""

from collections.abc import Iterable
from functools import lru_cache
from zlib import crc32

from cluster.messages.handover import Mark
from cluster.wire.sequences import Watermarks

LISTED_MAX = 1000
"""Maximum number of client ids per period. A session that has more takes all watermarks along."""
LISTED_IN_MEMORY = 16
"""The same for a session without a disk. Those share one copy of all watermarks, so a long list would gain little."""
ALWAYS_STORED = 32
"""A list of up to this many client ids is stored with each change, and a longer one when its expiry is checked."""
DIGEST_BYTES, DIGEST_BITS, START_BIT = 3, 0x7F7F7F, 0x800000


@lru_cache(maxsize=4096)
def digest_of(client_id: str) -> bytes:
    # Only the first byte has its highest bit set, so a search in joined digests cannot match across two of them.
    return (crc32(client_id.encode()) & DIGEST_BITS | START_BIT).to_bytes(DIGEST_BYTES)


def _split(digests: bytes) -> list[bytes]:
    return [digests[at : at + DIGEST_BYTES] for at in range(0, len(digests), DIGEST_BYTES)]


class RecentPublishers:
    """The publishers of the current and the previous period."""

    __slots__ = ("current", "digests", "since_ms", "stored")

    def __init__(self) -> None:
        self.digests: bytes | None = b""
        """The joined digests of both periods, or None if any publisher may be a recent one."""
        self.current: bytes | None = b""  # the same for the current period alone
        self.since_ms: int | None = None
        """When the current period started; None until the next tick."""
        self.stored: bytes | None = b""
        """The value of `digests` for the disk. It is None from when a long list grows until the next tick."""

    def add(self, client_ids: Iterable[str], limit: int) -> bool:
        """Record the publishers of new notifications, and return whether the session must be saved again."""
        if self.current is None:
            return False
        before, stored_before = self.digests, self.stored
        for digest in map(digest_of, client_ids):
            if digest in self.current:
                continue
            if len(self.current) >= DIGEST_BYTES * limit:
                self.current = self.digests = None
                break
            self.current += digest
            if self.digests is not None and digest not in self.digests:
                self.digests += digest
        if self.digests is not before:
            self.stored = None if len(self.digests or b"") > DIGEST_BYTES * ALWAYS_STORED else self.digests
        return self.stored is not stored_before

    def inherit(self, digests: bytes | None) -> None:
        """Add the publishers that were saved before a restart or migration, and restart the expiry timer."""
        if digests is None or self.digests is None or len(digests) > 2 * DIGEST_BYTES * LISTED_MAX:
            self.digests = None
        else:
            self.digests = b"".join(dict.fromkeys(_split(digests + self.digests)))
        self.since_ms, self.stored = None, self.digests

    def tick(self, now_ms: int, period_ms: int) -> bool:
        """Expire the oldest publishers after `period_ms`. Return whether a list that is stored as unknown is known."""
        was_unknown = self.stored is None
        if self.since_ms is None:
            self.since_ms = now_ms
        elif now_ms - self.since_ms > period_ms:
            self.digests, self.current, self.since_ms = self.current, b"", now_ms
        self.stored = self.digests
        return was_unknown and self.digests is not None


class MarksByDigest:
    """A copy of watermarks, from which each migrating session takes its own at a cost in proportion to their number."""

    def __init__(self, watermarks: Watermarks, wanted: Iterable[RecentPublishers]) -> None:
        listed = [one.digests for one in wanted]
        needs_all = None in listed
        needed = set() if needs_all else {int.from_bytes(digest) for one in listed for digest in _split(one or b"")}
        self._marks: dict[bytes, list[Mark]] = {}
        for (client_id, instance), upto in watermarks.items() if needs_all or needed else ():
            # Indexing all of 100,000 publishers would stall the process for each batch. This inlines `digest_of`.
            if upto and (needs_all or (crc32(client_id.encode()) & DIGEST_BITS | START_BIT) in needed):
                self._marks.setdefault(digest_of(client_id), []).append((client_id, instance, upto))

    def of(self, publishers: RecentPublishers) -> list[Mark]:
        digests = self._marks if publishers.digests is None else _split(publishers.digests)
        return [mark for digest in digests for mark in self._marks.get(digest, ())]
