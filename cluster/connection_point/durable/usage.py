"""Counts what durable sessions hold, against the limit that they share."""

from collections import Counter

from cluster.connection_point.durable.entries import Entries
from cluster.connection_point.durable.message_store import MessageStore
from cluster.quota import may_take
from cluster.users.names import sharer_of
from cluster.wire.results import PUBLISHER_PREFIX


class SharedUsage:
    """The total size of the notifications that all durable sessions of a connection point hold."""

    def __init__(self, messages: MessageStore) -> None:
        self.messages = messages
        # the bytes of each holder of a fair share, usually a user (`sharer_of`)
        self.by_sharer: Counter[str] = Counter()
        self.carried = 0
        """The bytes that are exempt from the limits because of a migration. `by_sharer` excludes them."""

    def counted(self, limit: int) -> int:
        """Return the bytes that count against `limit`. The exemption is capped, or each move would add a budget."""
        return max(self.messages.bytes - min(self.carried, limit), 0)


class SessionUsage:
    """One session's part of the `SharedUsage`.

    A session that moves here may find the shared limit used up. So that it evicts nothing from any queue, the bytes
    that it has *carried* here are exempt. With `bytes` 100 and `carried` 70, the session adds 70 to
    `SharedUsage.carried`, and only 30 to its user's share.
    """

    __slots__ = ("_sharer", "_usage", "bytes", "carried", "is_owned", "messages", "saved_carried")

    def __init__(self, usage: SharedUsage, client_id: str) -> None:
        self._usage = usage
        self.messages = usage.messages
        self._sharer = sharer_of(client_id)
        self.is_owned = False  # whether the session has ever belonged to a user
        self.bytes = 0  # all bytes of the session, including the carried ones
        self.carried = 0
        """The session drops nothing while it holds at most this many bytes."""
        self.saved_carried = 0
        """The value of `carried` that was last passed to the journal."""

    def carry(self, size: int) -> None:
        """Set how many of the session's bytes are exempt from the limits."""
        total = self.bytes
        self._add(-total)  # take the session out of the shared counts, and add it again with the new exemption
        self.carried = min(size, total)
        self._add(total)

    def can_carry_all(self, limit: int) -> bool:
        """Return whether the carried bytes of all sessions would be within `limit` with all of this session's."""
        return self._usage.carried + self.bytes - self.carried <= limit

    def hold(self, entries: Entries) -> None:
        """Count notifications that one of the session's queues has taken."""
        self.messages.hold(entries)
        self._add(entries.size)

    def release(self, entries: Entries) -> None:
        self.messages.release(entries)
        self._add(-entries.size)

    def _add(self, size: int) -> None:
        self.bytes += size
        if self.carried:
            exempt = min(self.bytes, self.carried) - min(self.bytes - size, self.carried)  # after minus before
            self._usage.carried += exempt
            size -= exempt
        by_sharer = self._usage.by_sharer
        if total := by_sharer.pop(self._sharer, 0) + size:  # a Counter's `del` and missing keys run in Python
            by_sharer[self._sharer] = total

    def fits(self, size: int, limit: int) -> bool:
        """Return whether `size` more bytes are within the limit for all sessions, or the user's part of its reserve."""
        usage, sharer = self._usage, self._sharer
        used = usage.counted(limit)
        if used + size <= limit:
            return True
        has_share = self.is_owned or sharer.startswith(PUBLISHER_PREFIX)  # a user, or the cluster's own rules
        return has_share and may_take(sharer, size, limit=limit, used=used, held=usage.by_sharer[sharer])
