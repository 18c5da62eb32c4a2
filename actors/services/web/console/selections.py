"""Remembers which alarms or sessions a dialog has counted, so that confirming it affects no others.

The page cannot name them itself, because it lists only the first hundred.
"""

import secrets
from collections import Counter

from cluster.errors import RejectedError

SELECTIONS_MAX = 200
ITEMS_MAX = 200_000
"""Beyond either limit, the user who takes the most space loses the oldest selection. The newest is always kept."""

Selection = dict[str, int]
"""The ids of what was counted, each with its `severity_rank` at that time if it is an alarm, and otherwise with 0."""


class Selections:
    def __init__(self) -> None:
        self._selections: dict[tuple[str, str], Selection] = {}  # by user and token, oldest first

    def add(self, user: str, selection: Selection) -> str:
        """Store a selection, and return its token."""
        stored, token = self._selections, secrets.token_hex(8)
        while stored and (len(stored) >= SELECTIONS_MAX or sum(map(len, [selection, *stored.values()])) > ITEMS_MAX):
            sizes: Counter[str] = Counter()
            for (owner, _), one in stored.items():
                sizes[owner] += max(len(one), ITEMS_MAX // SELECTIONS_MAX)
            del stored[max(stored, key=lambda key: sizes[key[0]])]
        stored[user, token] = selection
        return token

    def get(self, user: str, token: str) -> Selection:
        if (user, token) not in self._selections:
            raise RejectedError("the server no longer knows what was counted; cancel, and open the form again")
        return self._selections[user, token]
