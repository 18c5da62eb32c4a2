"""Gives each user a share of a pool that all users draw from.

Anybody may use a pool up to its limit, because a whole fleet may log in as one user. Beyond the limit lies a reserve of
another quarter. A user may draw on it until they hold half of the capacity, reserve included, that the other users do
not hold. If one user has filled the pool, a second one therefore gets an eighth, a third one a
sixteenth, and so on. Equal shares would need the number of users, and would leave most of the pool unused.
"""

from collections import Counter


def with_reserve(limit: int) -> int:
    """Return the most that all users together may hold of a pool."""
    return limit + limit // 4


def share(most: int, others: int) -> int:
    """Return how much a user may hold of a full pool, given its size with the reserve and what the other users hold."""
    return (most - others + 1) // 2


def may_take(user: str, amount: int = 1, *, limit: int, used: int, held: int, reserve: int | None = None) -> bool:
    """Return whether the user may take more of a pool. In a cluster without users, the user "" gets no reserve.

    Args:
        used: What all users hold together.
        held: What this user holds.
        reserve: The size of the reserve, if it is not a quarter of the limit.
    """
    if used + amount <= limit:
        return True
    most = with_reserve(limit) if reserve is None else limit + reserve
    return bool(user) and held + amount <= share(most, used - held)


class Quota:
    """Counts what each user holds of a pool."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.used = 0
        self._held: Counter[str] = Counter()

    def take(self, user: str, amount: int = 1) -> bool:
        """Add `amount` to what the user holds, unless that exceeds the user's share. Return whether it was added."""
        if not may_take(user, amount, limit=self.limit, used=self.used, held=self._held[user]):
            return False
        self.release(user, -amount)
        return True

    def release(self, user: str, amount: int = 1) -> None:
        self.used -= amount
        self._held[user] -= amount
        if not self._held[user]:
            del self._held[user]
