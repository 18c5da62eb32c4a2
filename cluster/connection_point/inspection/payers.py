"""Remembers which clients have recently lost messages to a shared limit, for the status."""

from collections import Counter
from heapq import nlargest
from typing import NamedTuple

from cluster.health.verdict import NEAR_PERCENT, RECENT_S, LimitUse

KEPT, NAMED = 100, 3


class _Losses(NamedTuple):
    messages: int
    last_ms: int


class RecentPayers:
    """The clients that have lost the most. The limit adds to `paid`, by client id, and `named_in` empties it."""

    def __init__(self, paid: Counter[str]) -> None:
        self._paid = paid
        self._losses: dict[str, _Losses] = {}

    def named_in(self, use: LimitUse, now_ms: int) -> LimitUse:
        """Return the use of the limit with those who have paid within RECENT_S, unless it has space again."""
        losses = {client: one for client, one in self._losses.items() if now_ms - one.last_ms < 1000 * RECENT_S}
        for client, count in self._paid.items():
            losses[client] = _Losses(count + (losses[client].messages if client in losses else 0), now_ms)
        self._paid.clear()
        largest = nlargest(KEPT, losses.items(), key=lambda pair: pair[1].messages)
        self._losses = dict(largest)
        if not largest or use.percent < NEAR_PERCENT:
            return use
        payers = tuple((client, one.messages) for client, one in largest[:NAMED])
        return use._replace(percent=max(use.percent, 100), payers=payers)  # the drops leave it just below the limit
