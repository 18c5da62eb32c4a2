"""Limits each user's filters: their size by the role's `filter_bytes`, and their cost by `computed_steps`.

Only a client's request to add or enlarge a filter is rejected. Filters that are recovered from disk, migrate here, or
grow through a role change are always accepted, so a user can exceed the quota.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

from cluster.language.computations import steps_of
from cluster.messages import SubscriptionChange
from cluster.users.document import UNLIMITED, Limits


@dataclass(slots=True, weakref_slot=True)
class FilterAccount:
    """The total size and cost of one user's filters across all sessions."""

    steps_max: int
    steps: int = 0
    """The steps of the filters' computations. The matchers share a computation, so each counts once."""
    uses: dict[str, int] = field(default_factory=dict)
    """The number of filters that use each computation."""
    size: int = 0
    is_full: bool = False
    """Whether a filter was rejected and no space has been freed since."""
    limits: Limits = UNLIMITED
    """The quotas of the user's role."""

    def count(self, computations: Mapping[str, int], change: int) -> None:
        """Add (+1) or remove (-1) a filter that has these computations, given as their steps by name."""
        for name, steps in computations.items():
            before = self.uses.pop(name, 0)
            if before + change:
                self.uses[name] = before + change
            self.steps += steps * (bool(before + change) - bool(before))


class FilterQuotas:
    """The filter-size accounts of all users. An account is dropped when no session refers to it."""

    def __init__(self, steps_max: int) -> None:
        self._anonymous = FilterAccount(steps_max)
        self.accounts: WeakValueDictionary[str, FilterAccount] = WeakValueDictionary()

    def account(self, user: str) -> FilterAccount:
        """Return a user's account. Clients without a user share one."""
        return self.accounts.setdefault(user, FilterAccount(self._anonymous.steps_max)) if user else self._anonymous


class HeldFilters(dict[int, SubscriptionChange]):
    """Maps a session's open subscription numbers to their latest changes, and tracks the size of their filters.

    Modify it only by item assignment and `del`; other dict methods bypass the accounting.
    """

    __slots__ = ("_computations", "account", "size")

    def __init__(self) -> None:
        super().__init__()
        self.size = 0
        self.account: FilterAccount | None = None
        """The user's account that is also charged; None for a condition."""
        self._computations: dict[int, dict[str, int]] | None = None  # by subscription; most sessions have none

    def __setitem__(self, number: int, change: SubscriptionChange) -> None:
        self._grow(change.size - self._size_of(number))
        self._compute(number, steps_of(change.normal_form))
        super().__setitem__(number, change)

    def __delitem__(self, number: int) -> None:
        self._grow(-self._size_of(number))
        self._compute(number, {})
        super().__delitem__(number)

    def charge_to(self, account: FilterAccount | None) -> None:
        """Transfer the size and cost of these filters to another account. Pass None when the session ends."""
        if account is not self.account:
            size = self.size
            self._grow(-size)
            for computations in (self._computations or {}).values():
                if self.account is not None:
                    self.account.count(computations, -1)
                if account is not None:
                    account.count(computations, 1)
            self.account = account
            self._grow(size)

    def refusal(self, forms: Mapping[int, bytes], limit: int | None) -> tuple[str, int] | None:
        """Return why these encoded filters, by subscription number, exceed a quota, and that quota; None if they fit.

        `limit` is the role's `filter_bytes`.
        """
        account = self.account
        if account is None:
            return None
        growth = sum(len(form) - self._size_of(number) for number, form in forms.items())
        if limit is not None and growth > 0 and account.size + growth > limit:
            account.is_full = True
            return (
                f"this user's filters take {account.size:,} bytes and this needs {growth:,} more, but the role's "
                f"limits.filter_bytes is {limit:,}: close subscriptions or durable sessions, or raise the limit"
            ), limit
        former = {number: self._compute(number, steps_of(form)) for number, form in forms.items()}
        steps = account.steps
        for number, computations in former.items():
            self._compute(number, computations)
        if steps <= max(account.steps, account.steps_max):
            return None
        return (
            f"the expressions in this user's filters would take {steps:,} steps per publication, but "
            f"client_limits.computed_steps is {account.steps_max:,}: close subscriptions, raise the limit, or share "
            "an expression by writing a - b > 2 instead of a > b + 2"
        ), account.steps_max

    def _compute(self, number: int, computations: dict[str, int]) -> dict[str, int]:
        """Replace a subscription's computations, and return the former ones."""
        if not computations and not self._computations:
            return {}
        held = self._computations = self._computations or {}
        former = held.pop(number, {})
        if computations:
            held[number] = computations
        if self.account is not None:
            self.account.count(computations, 1)
            self.account.count(former, -1)
        return former

    def _size_of(self, number: int) -> int:
        return self[number].size if number in self else 0

    def _grow(self, size: int) -> None:
        self.size += size
        if self.account is not None:
            self.account.size += size
            self.account.is_full &= size >= 0
