"""A matcher's subscriptions in their original encoding, kept so that they can be sent to another matcher."""

from collections.abc import Mapping

from cluster.messages import SubscriptionChange
from cluster.view import KEY_GROUPS


class SubscriptionTable:
    """Maps each subscription to the change that last set it, in one dict per key group.

    Callers pass the key group, so that they compute it once for several calls.
    """

    def __init__(self) -> None:
        self._groups: list[dict[int, SubscriptionChange]] = [{} for _ in range(KEY_GROUPS)]
        self._size = 0
        self.form_bytes = 0  # the total size of the encoded filters

    def __len__(self) -> int:
        return self._size

    def put(self, group: int, change: SubscriptionChange) -> None:
        """Insert or replace a subscription. The change must not be a removal."""
        assert change.normal_form is not None, "a removal is not put"
        rows = self._groups[group]
        former = rows.get(change.subscription)
        if former is None:
            self._size += 1
        else:
            self.form_bytes -= former.size
        self.form_bytes += len(change.normal_form)
        rows[change.subscription] = change

    def remove(self, group: int, subscription: int) -> bool:
        row = self._groups[group].pop(subscription, None)
        if row is None:
            return False
        self._size -= 1
        self.form_bytes -= row.size
        return True

    def rows_of(self, group: int) -> Mapping[int, SubscriptionChange]:
        """Return a live view of a key group's subscriptions, each with its latest change."""
        return self._groups[group]
