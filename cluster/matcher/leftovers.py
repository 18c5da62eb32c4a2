"""Tracks leftovers: subscriptions that are still in a matcher's index although it no longer owns them.

Their key group moved to another matcher, or their connection point died. They are removed incrementally. Leftovers in
key groups that return to this matcher are urgent, because the view change waits for their removal.
"""

from collections.abc import Collection, Iterable, Mapping

from cluster.view import key_group

_NONE: Mapping[int, None] = {}


class Leftovers:
    """The subscriptions that a matcher has yet to remove from its index, by key group."""

    def __init__(self) -> None:
        self._groups: dict[int, dict[int, None]] = {}  # each inner dict is an ordered set of subscriptions
        self._urgent: set[int] = set()  # key groups
        self._size = 0

    def __len__(self) -> int:
        return self._size

    def __contains__(self, subscription: int) -> bool:
        return self._size > 0 and subscription in self.of(key_group(subscription))

    @property
    def urgent(self) -> bool:
        """Whether a cluster view change is waiting for stale subscriptions to be removed from the index."""
        return bool(self._urgent)

    def of(self, group: int) -> Mapping[int, None]:
        return self._groups.get(group, _NONE)

    def add(self, group: int, subscriptions: Iterable[int]) -> None:
        known = self._groups.setdefault(group, {})
        self._size -= len(known)
        known.update(dict.fromkeys(subscriptions))
        self._size += len(known)
        if not known:
            del self._groups[group]

    def prioritise(self, groups: Collection[int]) -> None:
        """Set the key groups (hash buckets) whose stale subscriptions must be removed from the index first."""
        self._urgent = self._groups.keys() & groups

    def discard(self, group: int, subscription: int) -> None:
        known = self._groups.get(group)
        if known is None or subscription not in known:
            return
        del known[subscription]
        self._size -= 1
        if not known:
            del self._groups[group]
            self._urgent.discard(group)

    def pop(self) -> tuple[int, int]:
        """Remove one subscription, an urgent one if there is any, and return its key group and id."""
        group = next(iter(self._urgent or self._groups))
        subscription = next(iter(self._groups[group]))
        self.discard(group, subscription)
        return group, subscription
