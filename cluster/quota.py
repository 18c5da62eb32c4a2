"""Gives each user a share of a pool that all users draw from.

A user may hold at most half of what the other users leave. One user alone can therefore take half of the pool, a second
one a quarter, and so on. Equal shares would need the number of users, and would leave most of the pool unused.
"""

from __future__ import annotations

from collections import Counter


def share_of(user: str, capacity: int, held_by_others: int) -> int:
    """Return how much of a pool the user may hold. In a cluster without users, the user "" may hold all of it."""
    left = max(capacity - held_by_others, 0)
    return (left + 1) // 2 if user else left


class Quota:
    """Counts what each user holds of a pool."""

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self.used = 0
        self._held: Counter[str] = Counter()

    def take(self, user: str, amount: int = 1) -> bool:
        """Add `amount` to what the user holds, unless that exceeds the user's share. Return whether it was added."""
        held = self._held[user]
        if held + amount > share_of(user, self.capacity, self.used - held):
            return False
        self.release(user, -amount)
        return True

    def release(self, user: str, amount: int = 1) -> None:
        self.used -= amount
        self._held[user] -= amount
        if not self._held[user]:
            del self._held[user]
