"""Applies the limits on the number and size of one connection point's retained publications.

Refusing a new value for a retained key would leave the outdated value in place. A publication with a key may therefore
exceed the limits, up to RESERVE times, until the connection points have found out whether the key is in use. The
publication then stays if it replaces another one anywhere in the cluster, or if it fits after all.
"""

from __future__ import annotations

from collections import Counter

from cluster.config import ValidSettings

RESERVE = 2


class Usage:
    """The number and size of a set of retained publications."""

    def __init__(self) -> None:
        self.count = 0
        self.bytes = 0
        self.by_user: Counter[str] = Counter()

    def change(self, user: str, size: int, step: int) -> None:
        """Add (`step` 1) or subtract (`step` -1) one publication."""
        self.count += step
        self.bytes += step * size
        self.by_user[user] += step
        if not self.by_user[user]:
            del self.by_user[user]

    def user_shortage(self, user: str, most: int | None, times: int = 1) -> str | None:
        """Return why the user's role allows no further publication, or None if it does."""
        if most is not None and self.by_user[user] >= times * most:
            return f"{most} publications of this user are valid at this connection point, as its role allows"
        return None

    def count_shortage(self, settings: ValidSettings, times: int = 1) -> str | None:
        if self.count >= times * settings.publications:
            return f"{self.count} publications are valid at this connection point, the limit is {settings.publications}"
        return None

    def byte_shortage(self, settings: ValidSettings, size: int, times: int = 1) -> str | None:
        if self.bytes + size > times * settings.bytes:
            used, limit = self.bytes, settings.bytes
            return f"the valid publications at this connection point take {used} bytes, the limit is {limit}"
        return None

    def is_full(self, settings: ValidSettings) -> bool:
        """Return whether the count is at its limit, or less than 2 % of the bytes are free."""
        return self.count >= settings.publications or 50 * self.bytes >= 49 * settings.bytes
