"""Orders the sessions of a bulk deletion by client id, so that no batch has to scan all sessions again."""

import math
from collections.abc import Iterable
from itertools import islice

from sortedcontainers import SortedList


class PrefixIndex:
    """Pairs of a client id and a session number. The entry of a session that has ended stays."""

    def __init__(self, entries: Iterable[tuple[str, int]], now_ms: int) -> None:
        self.entries, self.used_ms = SortedList(entries), now_ms

    def of(self, client_ids: Iterable[str]) -> list[tuple[str, int]]:
        """Return the entries of these client ids."""
        return [entry for one in client_ids for entry in self.entries.irange((one, -math.inf), (one, math.inf))]

    def batch(self, after: str, count: int) -> tuple[list[tuple[str, int]], str | None]:
        """Return the next `count` entries above a client id, and the last of their ids if further entries follow.

        The entries of one client id are never divided between two batches.
        """
        start = after, math.inf
        first = list(islice(self.entries.irange(start), count))
        last = first[-1][0] if first and first[-1][0] != self.entries[-1][0] else None
        return list(self.entries.irange(start, None if last is None else (last, math.inf))), last
