"""Applies the limits on the number and size of one connection point's retained messages.

Refusing a new value for a retained key would leave the outdated value in place. A publication with a key may therefore
exceed the limits, up to RESERVE times, until the connection points have found out whether the key is in use. The
publication then stays if it replaces another one anywhere in the cluster, or if it fits after all.

In a cluster with users, both limits also have the reserve of `cluster/helpers/quota.py` for the users who hold little.
"""

from __future__ import annotations

from collections import Counter

from cluster.config import ValidSettings
from cluster.helpers.quota import may_take

RESERVE = 2  # passed as `times`, which multiplies the limit, to the `shortage` methods below


class Usage:
    """The number and size of a set of retained messages."""

    def __init__(self) -> None:
        self.count = 0
        self.bytes = 0
        self.by_user: Counter[str] = Counter()
        self.bytes_by_user: Counter[str] = Counter()
        self._largest = ""
        """The user with the most bytes, as of that user's last change."""

    def change(self, user: str, size: int, step: int) -> None:
        """Add (`step` 1) or subtract (`step` -1) one publication."""
        self.count += step
        self.bytes += step * size
        self.by_user[user] += step
        self.bytes_by_user[user] += step * size
        if not self.by_user[user]:
            del self.by_user[user], self.bytes_by_user[user]
        elif user != self._largest and self.bytes_by_user[user] > self.bytes_by_user.get(self._largest, 0):
            self._largest = user

    def user_shortage(self, user: str, most: int | None, times: int = 1) -> str | None:
        """Return why the user's role allows no further publication, or None if it does."""
        if most is not None and self.by_user[user] >= times * most:
            reason = f"{most} publications of this user are valid at this connection point, as its role allows"
            return f"{reason} (limits.valid_publications)"
        return None

    def count_shortage(self, settings: ValidSettings, user: str, times: int = 1) -> str | None:
        if may_take(user, limit=times * settings.publications, used=self.count, held=self.by_user.get(user, 0)):
            return None
        limit = f"the limit is {settings.publications} (valid.publications)"
        return f"{self.count} publications are valid at this connection point, {limit}"

    def byte_shortage(self, settings: ValidSettings, user: str, size: int, times: int = 1) -> str | None:
        limit, used, by_user = times * settings.bytes, self.bytes, self.bytes_by_user
        if user and user != self._largest:
            # One user can exceed the limit by replacing small values with large ones, which must not cost the reserve.
            used -= max(by_user.get(self._largest, 0) - limit, 0)
        if may_take(user, size, limit=limit, used=used, held=by_user.get(user, 0)):
            return None
        taken = f"the retained messages at this connection point take {self.bytes} bytes"
        return f"{taken}, the limit is {settings.bytes} (valid.bytes)"

    def fills(self, settings: ValidSettings) -> dict[str, float]:
        """Return the used fraction of each limit. The bytes count as used up once less than 2 % are free."""
        return {
            "valid.publications": self.count / settings.publications,
            "valid.bytes": 50 * self.bytes / (49 * settings.bytes),
        }

    def result_fills(self, settings: ValidSettings, sharer: str) -> dict[str, float]:
        """Return the same for the quarter that the results of conditions, or of shared rules, may take."""
        return {
            "valid.publications": 4 * self.by_user[sharer] / settings.publications,
            "valid.bytes": 4 * self.bytes_by_user[sharer] / settings.bytes,
        }
