"""Enforces a role's `filter_bytes` quota on the total size of each user's normalised filters.

Only a client's request to add or enlarge a filter is rejected. Filters that are recovered from disk, migrate here, or
grow through a role change are always accepted, so a user can exceed the quota.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from weakref import WeakValueDictionary

from cluster.messages import SubscriptionChange
from cluster.users.document import UNLIMITED, Limits


@dataclass(slots=True, weakref_slot=True)
class FilterAccount:
    """The total size of one user's filters across all sessions."""

    size: int = 0
    is_full: bool = False
    """Whether a filter was rejected and no space has been freed since."""
    limits: Limits = UNLIMITED
    """The quotas of the user's role."""


class FilterQuotas:
    """The filter-size accounts of all users. An account is dropped when no session refers to it."""

    def __init__(self) -> None:
        self.accounts: WeakValueDictionary[str, FilterAccount] = WeakValueDictionary()

    def account(self, user: str) -> FilterAccount:
        return self.accounts.setdefault(user, FilterAccount())


class HeldFilters(dict[int, SubscriptionChange]):
    """Maps a session's open subscription numbers to their latest changes, and tracks the size of their filters.

    Modify it only by item assignment and `del`; other dict methods bypass the accounting.
    """

    __slots__ = ("account", "size")

    def __init__(self) -> None:
        super().__init__()
        self.size = 0
        self.account: FilterAccount | None = None
        """The user's account that is also charged; None for an anonymous client."""

    def __setitem__(self, number: int, change: SubscriptionChange) -> None:
        self._grow(change.size - self._size_of(number))
        super().__setitem__(number, change)

    def __delitem__(self, number: int) -> None:
        self._grow(-self._size_of(number))
        super().__delitem__(number)

    def charge_to(self, account: FilterAccount | None) -> None:
        """Transfer the size of these filters to another account. Pass None when the session ends."""
        if account is not self.account:
            size = self.size
            self._grow(-size)
            self.account = account
            self._grow(size)

    def refusal(self, sizes: Mapping[int, int], limit: int | None) -> str:
        """Return why these new filter sizes, by subscription number, exceed the quota, or "" if they fit."""
        account = self.account
        if account is None or limit is None:
            return ""
        growth = sum(size - self._size_of(number) for number, size in sizes.items())
        if growth <= 0 or account.size + growth <= limit:
            return ""
        account.is_full = True
        return (
            f"this user's filters take {account.size:,} bytes and this needs {growth:,} more, but the role's "
            f"limits.filter_bytes is {limit:,}: close subscriptions or durable sessions, or raise the limit"
        )

    def _size_of(self, number: int) -> int:
        return self[number].size if number in self else 0

    def _grow(self, size: int) -> None:
        self.size += size
        if self.account is not None:
            self.account.size += size
            self.account.is_full &= size >= 0
