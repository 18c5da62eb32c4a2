"""The way of a changed subscription to the matchers that own it, and of their answer.

Changes take the same lanes as publications, so that a client's publications and subscriptions keep their order.
"""

from __future__ import annotations

import msgspec

from cluster.messages.base import Message


class GroupMember(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A client's place in a shared subscription, whose publications go to one member each.

    group, name: 64-bit digests of the group's name and of the client id.
    result_filter: the client's own filter if it may ask for results of conditions, else "".
    result_grant: with such a filter, which results it may receive, as `Permission.result_grant` returns it.
    """

    group: int
    name: int
    is_connected: bool
    result_filter: str = ""
    result_grant: tuple[str, bytes] | None = None


class SubscriptionChange(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """Set the filter of a subscription, or remove it.

    change:      the connection point's number of this change, ascending, echoed in the answer; of two changes of one
                 subscription the higher number is the newer, whichever way they came.
    normal_form: encoded; None removes.
    member:      None unless the subscription is shared.
    """

    change: int
    subscription: int
    normal_form: bytes | None
    member: GroupMember | None = None

    @property
    def size(self) -> int:
        """The bytes of the normal form, with which a matcher's work grows."""
        return len(self.normal_form or b"")


class ChangeSubscriptions(Message, frozen=True, array_like=True, tag=7, gc=False):
    """CP -> AP: clients have opened, changed or closed these subscriptions."""

    changes: list[SubscriptionChange]


class ApplyChanges(Message, frozen=True, array_like=True, tag=8, gc=False):
    """AP -> the owners of the subscriptions' key groups. `connection_point`: whom the answer is for."""

    epoch: int
    connection_point: int
    changes: list[SubscriptionChange]


class Applied(Message, frozen=True, array_like=True, tag=9, gc=False):
    """Matcher -> AP: the changes hold for every batch handled after this, as far as the matcher owns their groups."""

    connection_point: int
    changes: list[int]


class Changed(Message, frozen=True, array_like=True, tag=10, gc=False):
    """AP -> CP: the changes hold at every owner.

    since: the epoch of the last Recover that the access point has heard, or of the view that it began with. After a
           later one this is void: a matcher that has said so may be dead, and the change is sent again.
    """

    changes: list[int]
    since: int


SubscriptionMessage = ChangeSubscriptions | ApplyChanges | Applied | Changed
