"""The limit that a connection point's durable queues share, and what each session holds of it.

`durable_lifecycle/queue_budget.py` enforces the limit. Until it is reached, only the message store counts bytes.
"""

from collections import defaultdict
from dataclasses import dataclass, field

from cluster.config import Durable
from cluster.connection_point.durable.entries import Entries
from cluster.connection_point.durable.message_store import MessageStore
from cluster.quota import Holdings, with_reserve

LOWERING_BYTES = 16 << 20
"""How much the queues give up per second after the setting was lowered. All at once would stall the process."""


@dataclass(slots=True)
class Shortage:
    """What is known about the queues while they are at their limit."""

    holdings: Holdings = field(default_factory=Holdings)
    """What each queue costs, by its session's number. A paused queue has the negative number."""
    changed: defaultdict[int, int] = field(default_factory=lambda: defaultdict(int))
    """The sessions whose `holdings` may be outdated, each with the bytes that it has taken and released since."""
    is_exhausted: bool = False
    """Whether the limit is exceeded and no queue can pay by dropping, so that the large ones' publishers wait."""
    waiting: set[int] = field(default_factory=set)
    """The sessions that may be holding publishers for that reason."""


class SharedUsage:
    """The limit on the bytes in a connection point's message store."""

    def __init__(self, messages: MessageStore, config: Durable) -> None:
        self.messages = messages
        self.limit = config.total_bytes
        """`durable.total_bytes`, or more after `keep_all` and while a lower setting takes effect."""
        self.shortage: Shortage | None = None
        """None unless the limit has been reached recently."""
        self._config = config
        self._extended_from = 0  # the setting that `keep_all` has extended; 0 if it has not

    @property
    def is_far_over(self) -> bool:
        return self.messages.bytes > with_reserve(self.limit)

    def keep_all(self, *, has_moved_queues: bool) -> bool:
        """Extend the limit to what a move or a start has brought, until the queues are within the setting again.

        Returns whether the queues exceed the setting.

        Args:
            has_moved_queues: Double the limit, so that the next publications evict nothing for the queues of another
                connection point. Further moves do not double it again. The connection point's own queues get no such
                space: they exceed the limit a little whenever publishers wait for it, and so at any crash meanwhile.
        """
        setting = self._config.total_bytes
        if self.messages.bytes <= setting:
            return False
        self._extended_from = setting
        self.limit = max(self.limit, self.messages.bytes, 2 * setting if has_moved_queues else setting)
        return True

    def adjust(self) -> None:
        """Let the limit follow the setting. Call every second, and after a reload."""
        setting, used = self._config.total_bytes, self.messages.bytes
        if used <= setting or setting < self._extended_from:
            self._extended_from = 0
        if self._extended_from:
            self.limit = max(self.limit, setting)
        else:
            self.limit = max(min(self.limit, used) - LOWERING_BYTES, setting)


class SessionUsage:
    """One session's part of the `SharedUsage`."""

    __slots__ = ("_number", "carried_upto", "messages", "shared")

    def __init__(self, shared: SharedUsage, number: int) -> None:
        self.shared = shared
        self.messages = shared.messages
        self._number = number
        self.carried_upto = 0
        """The last queue position that the session brought along, if its move exceeded the limit; otherwise 0."""

    def hold(self, entries: Entries) -> None:
        """Count notifications that one of the session's queues has taken."""
        self.messages.hold(entries)
        if (shortage := self.shared.shortage) is not None:
            shortage.changed[self._number] += entries.size

    def release(self, entries: Entries) -> None:
        self.messages.release(entries)
        if (shortage := self.shared.shortage) is not None:
            shortage.changed[self._number] += entries.size

    def reader_changed(self) -> None:
        """Have the session ranked again, because its reader decides how it pays."""
        if (shortage := self.shared.shortage) is not None:
            shortage.changed.setdefault(self._number, 0)

    @property
    def is_large(self) -> bool:
        """Whether the limit is reached, and the session's queue is among those that pay for more."""
        shortage = self.shared.shortage
        return shortage is not None and shortage.holdings.is_large(self._number, self.shared.limit)

    def holds_publishers(self) -> bool:
        """Return whether the queue pays by making its publishers wait. If so, it is flushed when that may end."""
        shortage = self.shared.shortage
        if shortage is None or not shortage.is_exhausted or not self.is_large:
            return False
        shortage.waiting.add(self._number)
        return True
