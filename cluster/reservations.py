"""Reserves memory for packets and request bodies before they are read, and queues those that do not fit yet.

Users take turns, and each user's requests are granted in order, so small requests cannot starve a large one. When one
user has filled the pool, the others draw on the reserve of `quota.py`.
"""

from collections import Counter

from cluster.quota import may_take


class Reservations[Key]:
    """The reserved bytes of a pool, and the requests that wait for them."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.reserved = 0
        self.waiting: dict[str, dict[Key, None]] = {}
        """The waiting requests by user, the next user first."""
        self._requests: dict[Key, tuple[str, int]] = {}  # the user and size of each waiting or granted request
        self._held: Counter[str] = Counter()

    def request(self, key: Key, user: str, size: int) -> None:
        """Queue a request. `grant_next` returns its key once the bytes are reserved."""
        self._requests[key] = user, size
        self.waiting.setdefault(user, {})[key] = None

    def grant_next(self, used_otherwise: int = 0) -> list[Key]:
        """Grant the requests that are next and fit, given that `used_otherwise` bytes of the pool are taken too."""
        granted = []
        while (key := self._next_fitting(used_otherwise)) is not None:
            self.grant(key)
            granted.append(key)
        return granted

    def _next_fitting(self, used_otherwise: int) -> Key | None:
        used = self.reserved + used_otherwise
        for user, keys in self.waiting.items():
            key = next(iter(keys))
            # One request at a time may overshoot the limit. Otherwise one that is larger than the pool would never fit.
            if not self.reserved and used < self.limit:
                return key
            if may_take(user, self._requests[key][1], limit=self.limit, used=used, held=self._held[user]):
                return key
            if not self._held[user]:  # only a user who has a reservation can be overtaken
                break
        return None

    def grant(self, key: Key) -> None:
        """Grant a waiting request, whether or not it fits."""
        user, size = self._requests[key]
        self._dequeue(key, user)
        if user in self.waiting:
            self.waiting[user] = self.waiting.pop(user)
        self._add(user, size)

    def shrink(self, key: Key, size: int) -> None:
        """Reduce a granted request to the size that it has turned out to need."""
        user, reserved = self._requests[key]
        self._requests[key] = user, size
        self._add(user, size - reserved)

    def release(self, key: Key) -> None:
        """End a request, whether it is granted, waiting or unknown."""
        if key in self._requests:
            user, size = self._requests.pop(key)
            if key in self.waiting.get(user, ()):
                self._dequeue(key, user)
            else:
                self._add(user, -size)

    def _dequeue(self, key: Key, user: str) -> None:
        del self.waiting[user][key]
        if not self.waiting[user]:
            del self.waiting[user]

    def _add(self, user: str, size: int) -> None:
        self.reserved += size
        self._held[user] += size
        if not self._held[user]:
            del self._held[user]
