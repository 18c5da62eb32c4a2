"""Limits each user's filters: their size by the role's `filter_bytes`, and their cost as `rules/cost.py` decides.

Only a client's request to add or enlarge a filter is rejected. Filters that are recovered from disk, migrate here, or
grow through a role change are always accepted, so a user can exceed the quota.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from weakref import WeakValueDictionary

from cluster.config import ClientLimits
from cluster.helpers.empty import NO_DICT
from cluster.messages import SubscriptionChange
from cluster.rules.cost import FREE, Cost, CostAccount, cost_of
from cluster.rules.parsed import ParsedRule
from cluster.users.document import UNLIMITED, Limits

_UNCHARGED = FREE, None


@dataclass(slots=True, weakref_slot=True)
class FilterAccount:
    """The total size and cost of one user's filters across all sessions."""

    costs: CostAccount
    size: int = 0
    is_full: bool = False
    """Whether a filter was rejected and no space has been freed since."""
    limits: Limits = UNLIMITED
    """The quotas of the user's role."""
    is_restricted: bool = False
    """Whether that role restricts what the user receives."""


class FilterQuotas:
    """The filter-size accounts of all users. An account is dropped when no session refers to it."""

    def __init__(self, limits: ClientLimits) -> None:
        self._limits = limits
        self._anonymous = FilterAccount(CostAccount(limits))
        self.accounts: WeakValueDictionary[str, FilterAccount] = WeakValueDictionary()

    def account(self, user: str) -> FilterAccount:
        """Return a user's account. Clients without a user share one."""
        return self.accounts.setdefault(user, FilterAccount(CostAccount(self._limits))) if user else self._anonymous


class HeldFilters(dict[int, SubscriptionChange]):
    """Maps a session's open subscription numbers to their latest changes, and tracks the size of their filters.

    Modify it only by item assignment and `del`; other dict methods bypass the accounting.
    """

    __slots__ = ("_charged", "account", "size")

    def __init__(self) -> None:
        super().__init__()
        self.size = 0
        self.account: FilterAccount | None = None
        """The user's account that is also charged; None for a condition."""
        self._charged: dict[int, tuple[Cost, ParsedRule | None]] = NO_DICT  # most sessions have none

    def __setitem__(self, number: int, change: SubscriptionChange) -> None:
        self._grow(change.size - self._size_of(number))
        self._charge(number, change.normal_form, self._rule_of(number))
        super().__setitem__(number, change)

    def __delitem__(self, number: int) -> None:
        self._grow(-self._size_of(number))
        self._charge(number, None, self._rule_of(number))
        super().__delitem__(number)

    def charge_to(self, account: FilterAccount | None) -> None:
        """Transfer the size and cost of these filters to another account. Pass None when the session ends."""
        if account is not self.account:
            size = self.size
            self._grow(-size)
            for cost, _ in self._charged.values():
                if self.account is not None:
                    self.account.costs.count(cost, -1)
                if account is not None:
                    account.costs.count(cost, 1)
            self.account = account
            self._grow(size)

    def refusal(
        self, forms: Mapping[int, bytes], limit: int | None, rules: Mapping[int, ParsedRule | None] = {}
    ) -> tuple[str, int] | None:
        """Return why these encoded filters, by subscription number, exceed a quota, and that quota; None if they fit.

        `limit` is the role's `filter_bytes`. A subscription that is not in `rules` keeps its rule.
        """
        account = self.account
        if account is None:
            return None
        growth, changes = 0, []
        for number, form in forms.items():
            growth += len(form) - self._size_of(number)
            former, rule = self._charged.get(number, _UNCHARGED)
            changes.append((former, cost_of(form, rules.get(number, rule))))
        if limit is not None and growth > 0 and account.size + growth > limit:
            account.is_full = True
            return (
                f"this user's filters take {account.size:,} bytes and this needs {growth:,} more, but the role's "
                f"limits.filter_bytes is {limit:,}: close subscriptions or durable sessions, or raise the limit"
            ), limit
        return account.costs.refusal(changes, "subscriptions", is_restricted=account.is_restricted)

    def fits_twice(self, limit: int | None) -> bool:
        """Return whether the quotas allow a second session with the same filters and rules."""
        forms = {~number: one.normal_form for number, one in self.items() if one.normal_form}  # under unused numbers
        return self.refusal(forms, limit, {number: self._rule_of(~number) for number in forms}) is None

    def set_rule(self, number: int, rule: ParsedRule | None) -> None:
        """Charge a subscription for the rule that it runs from now on."""
        self._charge(number, self[number].normal_form if number in self else None, rule)

    def _charge(self, number: int, form: bytes | None, rule: ParsedRule | None) -> None:
        cost = cost_of(form, rule)
        if cost is FREE and rule is None and not self._charged:
            return
        charged = self._charged = self._charged or {}
        former, _ = charged.pop(number, _UNCHARGED)
        if cost is not FREE or rule is not None:
            charged[number] = cost, rule
        if self.account is not None and cost is not former:
            self.account.costs.count(cost, 1)
            self.account.costs.count(former, -1)

    def _rule_of(self, number: int) -> ParsedRule | None:
        return self._charged.get(number, _UNCHARGED)[1]

    def _size_of(self, number: int) -> int:
        return self[number].size if number in self else 0

    def _grow(self, size: int) -> None:
        self.size += size
        if self.account is not None:
            self.account.size += size
            self.account.is_full &= size >= 0
