"""Decides who pays when a pool that clients share is full: the largest holder, and never a small newcomer.

Users are compared first, and then one user's holders, so that a user gains nothing by opening many sessions. How a
holder pays depends on what the pool contains.

**Messages can be dropped** (`Holdings`). A holder is *large* if it has at least an equal share: the pool divided by the
users who hold something, and that by its user's holders. A full pool always has a large holder, and only those pay. The
largest user goes first, and its holders in the order of their `Standing`. `overflow` chooses among stored records.

**State cannot be taken back** without a wrong result (`may_take`, `Quota`), so the largest holder pays by being
refused. Anybody may use a pool up to its limit, because a whole fleet may log in as one user. Beyond the limit lies a
reserve of another quarter. A user may draw on it until they hold half of the capacity, reserve included, that the other
users do not hold. If one user has filled the pool, a second one therefore gets an eighth, a third one a sixteenth, and
so on. Equal shares would need the number of users, and would leave most of the pool unused. Clients draw on the first
half of the reserve by the same rule, whoever their user is, so that a runaway device does not lock out its own fleet.
"""

from collections import Counter, defaultdict
from collections.abc import Hashable, Sequence
from enum import Enum, auto
from heapq import heapify, heappop, heappush
from math import inf
from typing import NamedTuple

OFFLINE_WEIGHT = 8
"""An offline holder pays before a connected one, unless that holds more than this many times as much."""


class Standing(Enum):
    """How a large holder pays."""

    OFFLINE = auto()
    """Nobody reads its messages. It drops the oldest."""
    BEHIND = auto()
    """Its reader is far behind. It drops the oldest that its policy lets it drop."""
    PROTECTED = auto()
    """It drops nothing. Its publishers wait if no other holder can pay."""


class Holding(NamedTuple):
    user: str
    amount: int
    standing: Standing


class _Ranking[Key: (int, str)]:
    """Finds the key with the largest amount, in logarithmic time."""

    __slots__ = ("_amounts", "_heap")

    def __init__(self) -> None:
        self._amounts: dict[Key, int] = {}
        self._heap: list[tuple[int, Key]] = []  # (-amount, key); outdated pairs stay until they reach the top

    def __len__(self) -> int:
        return len(self._amounts)

    def set(self, key: Key, amount: int) -> None:
        self._amounts[key] = amount
        heappush(self._heap, (-amount, key))
        if len(self._heap) > 2 * len(self._amounts):
            self._heap = [(-held, one) for one, held in self._amounts.items()]
            heapify(self._heap)

    def discard(self, key: Key) -> None:
        self._amounts.pop(key, None)

    def largest(self) -> Key:
        heap = self._heap
        while self._amounts.get(heap[0][1]) != -heap[0][0]:
            heappop(heap)
        return heap[0][1]


class Holdings:
    """What each holder has of a pool of messages. The caller numbers the holders."""

    def __init__(self) -> None:
        self.total = 0
        self._holdings: dict[int, Holding] = {}
        self._amount_of: Counter[str] = Counter()  # by user
        self._holders_of: Counter[str] = Counter()  # by user
        self._droppers: defaultdict[tuple[str, Standing], _Ranking[int]] = defaultdict(_Ranking)
        """The holders that are not protected, by user and standing. No ranking is empty."""
        self._users: _Ranking[str] = _Ranking()  # those that have such a holder

    def __contains__(self, holder: int) -> bool:
        return holder in self._holdings

    def __getitem__(self, holder: int) -> Holding:
        return self._holdings[holder]

    def holders(self) -> list[int]:
        return list(self._holdings)

    def set(self, holder: int, holding: Holding) -> None:
        self.discard(holder)
        user, amount, standing = holding
        self._holdings[holder] = holding
        if standing is not Standing.PROTECTED:
            self._droppers[user, standing].set(holder, amount)
        self._count(user, amount, 1)

    def discard(self, holder: int) -> None:
        if (holding := self._holdings.pop(holder, None)) is None:
            return
        user, amount, standing = holding
        if standing is not Standing.PROTECTED:
            self._droppers[user, standing].discard(holder)
            if not self._droppers[user, standing]:
                del self._droppers[user, standing]
        self._count(user, -amount, -1)

    def _count(self, user: str, amount: int, holders: int) -> None:
        self.total += amount
        self._amount_of[user] += amount
        self._holders_of[user] += holders
        if (user, Standing.OFFLINE) in self._droppers or (user, Standing.BEHIND) in self._droppers:
            self._users.set(user, self._amount_of[user])
        else:
            self._users.discard(user)
        if not self._holders_of[user]:
            del self._amount_of[user], self._holders_of[user]

    def is_large(self, holder: int, limit: int) -> bool:
        """Return whether a holder and its user each have at least an equal share of a pool with this limit."""
        if (holding := self._holdings.get(holder)) is None:
            return False
        user = holding.user
        return self._is_user_share(self._amount_of[user], limit) and self._is_user_share(
            holding.amount * self._holders_of[user], limit
        )

    def _is_user_share(self, amount: int, limit: int) -> bool:
        # The amounts may be estimates, whose total is below the limit although the pool is full.
        return amount * len(self._amount_of) >= min(limit, self.total)

    def payer(self, limit: int) -> int | None:
        """Return the holder that must drop messages from the full pool, or None if all large ones are protected."""
        payer, passed = None, []
        while payer is None and self._users:
            user = self._users.largest()
            if not self._is_user_share(self._amount_of[user], limit):
                break
            if (payer := self._payer_of(user, limit)) is None:
                self._users.discard(user)
                passed.append(user)
        for user in passed:
            self._users.set(user, self._amount_of[user])
        return payer

    def _payer_of(self, user: str, limit: int) -> int | None:
        candidates = []
        for standing, weight in ((Standing.OFFLINE, OFFLINE_WEIGHT), (Standing.BEHIND, 1)):
            if (ranking := self._droppers.get((user, standing))) and self.is_large(holder := ranking.largest(), limit):
                candidates.append((weight * self._holdings[holder].amount, holder))
        return max(candidates)[1] if candidates else None


def overflow(records: Sequence[tuple[Hashable, Hashable, int]], limit: int) -> set[int]:
    """Return the indexes of the records that must go so that the others fit, given as (user, client, size) by age.

    The largest user loses the oldest records of its largest client, and so on.
    """
    # Fill the pool from the other side. A record's *depth* is its size plus that of the records that its client, or in
    # the second pass its user, would rather keep.
    order = list(reversed(range(len(records))))
    for owner in (1, 0):
        totals, depths = Counter[Hashable](), {}
        for index in order:
            totals[records[index][owner]] += records[index][2]
            depths[index] = totals[records[index][owner]]
        order.sort(key=depths.__getitem__)
    return {index for index in order if (limit := limit - records[index][2]) < 0}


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


def client_may_take(amount: int, *, limit: int, used: int, held: int) -> bool:
    """Return whether a client that has `held` of a pool may take more, although its user may not."""
    return held + amount <= share(limit + limit // 8, used - held)


def share_fill(held: int, *, most: int, used: int) -> float:
    """Return the fraction of its `share` that a user or client holds. `used` includes `held`."""
    allowed = share(most, used - held)
    return held / allowed if allowed > 0 else inf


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
