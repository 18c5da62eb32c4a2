"""Counts the bytes of each user's filters, as the matchers get them, for the role's limit `filter_bytes`.

Only a client's request to add or enlarge a filter is refused. Filters that come from disk, move here with a session, or
grow as a role changes are counted and always kept, so a user can be over its quota.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from weakref import WeakValueDictionary

from cluster.messages import SubscriptionChange


@dataclass(slots=True, weakref_slot=True)
class FilterAccount:
    """The filters of all sessions of one user. is_full: a filter was refused, and none has been removed since."""

    size: int = 0
    is_full: bool = False


class FilterQuotas:
    """The accounts by user; each lasts as long as a session refers to it."""

    def __init__(self) -> None:
        self._accounts: WeakValueDictionary[str, FilterAccount] = WeakValueDictionary()

    def account(self, user: str) -> FilterAccount:
        """Return a user's account."""
        return self._accounts.setdefault(user, FilterAccount())


class HeldFilters(dict[int, SubscriptionChange]):
    """By number, the change that has set each open subscription of a session. Change it only by `[] =` and `del`.

    size: the bytes of their normal forms. account: where these are counted too; None without users.
    """

    __slots__ = ("account", "size")

    def __init__(self) -> None:
        super().__init__()
        self.size = 0
        self.account: FilterAccount | None = None

    def __setitem__(self, number: int, change: SubscriptionChange) -> None:
        self._grow(change.size - self._size_of(number))
        super().__setitem__(number, change)

    def __delitem__(self, number: int) -> None:
        self._grow(-self._size_of(number))
        super().__delitem__(number)

    def charge_to(self, account: FilterAccount | None) -> None:
        """Count the filters in this account from now on; None when the session ends."""
        if account is not self.account:
            size = self.size
            self._grow(-size)
            self.account = account
            self._grow(size)

    def refusal(self, sizes: Mapping[int, int], limit: int | None) -> str:
        """Return why subscriptions cannot get normal forms of these sizes, by number; "" if they can."""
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
