"""Applies the limits on the number and size of one connection point's retained messages.

Each message counts for a *sharer*: usually its publisher's user, but all conditions are one sharer, and all shared
rules another (`sharer_of`). The limits can be exceeded in two ways:

* *Provisionally.* Refusing a new value for a retained key would leave the outdated value in place. The limits are
  therefore multiplied by PROVISIONAL_FACTOR for a message with a key, until the connection points have found out
  whether the key is in use. The message then stays if it replaces another one anywhere, or if it fits after all.
* From the *reserve*. An acknowledged message is never evicted, so the largest holders pay by being refused, and each
  limit has some extra capacity for the sharers and clients who hold little (`cluster/quota.py`).

The `shortage` methods return why one more message exceeds `factor` times a limit, or None if it fits.
"""

from collections import Counter
from typing import NamedTuple

from cluster.config import ValidSettings
from cluster.quota import client_may_take, may_take

PROVISIONAL_FACTOR = 2
RESULTS_DIVISOR = 4  # the results of conditions may take a quarter of each limit, and those of shared rules another
FULL_PERCENT = 98  # the byte limit is reported as reached from here on, because messages rarely fill it exactly


class Taker(NamedTuple):
    """Whom a new message counts for."""

    sharer: str
    has_share: bool  # whether the sharer is a user or the cluster's rules, rather than the start of a client id
    client_id: str


class Usage:
    """The number and size of a set of retained messages."""

    def __init__(self) -> None:
        self.count = 0
        self.bytes = 0
        self.count_by_sharer: Counter[str] = Counter()
        self.bytes_by_sharer: Counter[str] = Counter()
        self._by_client: dict[str, tuple[int, int]] = {}  # (count, bytes)
        self._top_sharer = ""  # the one with the most bytes, as of its last change

    def change(self, sharer: str, client_id: str, size: int, step: int) -> None:
        """Add (`step` 1) or subtract (`step` -1) one publication."""
        self.count += step
        self.bytes += step * size
        count, held = self._by_client.pop(client_id, (0, 0))
        if count + step:
            self._by_client[client_id] = count + step, held + step * size
        self.count_by_sharer[sharer] += step
        self.bytes_by_sharer[sharer] += step * size
        if not self.count_by_sharer[sharer]:
            del self.count_by_sharer[sharer], self.bytes_by_sharer[sharer]
        elif sharer != self._top_sharer and self.bytes_by_sharer[sharer] > self.bytes_by_sharer.get(
            self._top_sharer, 0
        ):
            self._top_sharer = sharer

    def user_shortage(self, sharer: str, most: int | None, factor: int = 1) -> str | None:
        """Check the limit of the user's role, `most`, which is None if the role has none."""
        if most is not None and self.count_by_sharer[sharer] >= factor * most:
            reason = f"{most} publications of this user are valid at this connection point, as its role allows"
            return f"{reason} (limits.valid_publications)"
        return None

    def count_shortage(self, settings: ValidSettings, taker: Taker, factor: int = 1) -> str | None:
        held = self.count_by_sharer[taker.sharer], self._by_client.get(taker.client_id, (0, 0))[0]
        if _fits(taker, 1, factor * settings.publications, self.count, *held):
            return None
        limit = f"the limit is {settings.publications} (valid.publications)"
        return f"{self.count} publications are valid at this connection point, {limit}"

    def byte_shortage(self, settings: ValidSettings, taker: Taker, size: int, factor: int = 1) -> str | None:
        limit, used = factor * settings.bytes, self.bytes
        if taker.sharer != self._top_sharer:
            # Replacements always stay, so one sharer can grow to, say, 180 % of the limit by replacing small values
            # with large ones. That would use up the reserve and lock everybody else out, so it counts as only 100 %.
            used -= max(self.bytes_by_sharer.get(self._top_sharer, 0) - limit, 0)
        held = self.bytes_by_sharer[taker.sharer], self._by_client.get(taker.client_id, (0, 0))[1]
        if _fits(taker, size, limit, used, *held):
            return None
        taken = f"the retained messages at this connection point take {self.bytes} bytes"
        return f"{taken}, the limit is {settings.bytes} (valid.bytes)"

    def result_shortage(self, settings: ValidSettings, taker: Taker, size: int) -> str | None:
        """Return the setting whose part for the conditions, or for the shared rules, has no space for this one."""
        count, held = self._by_client.get(taker.client_id, (0, 0))
        for setting, limit, used, own, amount in (
            ("valid.publications", settings.publications, self.count_by_sharer[taker.sharer], count, 1),
            ("valid.bytes", settings.bytes, self.bytes_by_sharer[taker.sharer], held, size),
        ):
            is_full = RESULTS_DIVISOR * used >= limit
            if is_full and not client_may_take(amount, limit=limit // RESULTS_DIVISOR, used=used, held=own):
                return setting
        return None

    def fills(self, settings: ValidSettings) -> dict[str, float]:
        """Return the used fraction of each limit, by the name of its setting."""
        return {
            "valid.publications": self.count / settings.publications,
            "valid.bytes": 100 * self.bytes / (FULL_PERCENT * settings.bytes),
        }

    def result_fills(self, settings: ValidSettings, sharer: str) -> dict[str, float]:
        """Return how much of their part of each limit the conditions, or the shared rules, have used."""
        return {
            "valid.publications": RESULTS_DIVISOR * self.count_by_sharer[sharer] / settings.publications,
            "valid.bytes": RESULTS_DIVISOR * self.bytes_by_sharer[sharer] / settings.bytes,
        }


def _fits(taker: Taker, amount: int, limit: int, used: int, sharer_held: int, client_held: int) -> bool:
    user = taker.sharer if taker.has_share else ""
    return may_take(user, amount, limit=limit, used=used, held=sharer_held) or client_may_take(
        amount, limit=limit, used=used, held=client_held
    )
