"""Messages that carry subscription changes to the matchers that own them, and confirmations back.

Changes use the same lanes as publications, which keeps a client's publications and subscription changes in order.
"""

import msgspec

from cluster.messages.base import Message


class GroupMember(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A client's membership of a shared subscription, which delivers each publication to one member.

    A condition can be divided into parts, each for some hash buckets of its rule's keys. The parts are members too.
    """

    group: int
    """A 64-bit hash of the group name."""
    name: int
    """A 64-bit hash of the client id."""
    is_connected: bool
    result_filter: str = ""
    """The member's filter if it can match the results of named rules, otherwise ""."""
    result_grant: tuple[str, bytes] | None = None
    """The results of named rules that the client may receive; see `Permission.result_grant`.

    Only used together with `result_filter`.
    """
    per: str = ""
    """The key that chooses the member, as it is written after `per`; "" if any member may get any publication."""
    buckets: int | None = None
    """For a part of a condition, or a partition of a worker group: the buckets of the keys that it receives."""
    session: int = 0
    """Identifies the member's session, because an old and a new session of one client id can both be members.

    A session keeps this number when it moves. The connection point that receives a durable session learns the number
    only at the end of the move. Until then it sends 0, which stands for any session of the client id.
    """
    login_us: int = 0
    """The time of the session's latest login, or 0 if that is not known."""


class SubscriptionChange(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """Set a subscription's filter, or remove the subscription."""

    change: int
    """An increasing id, echoed in the reply. For one subscription the highest id wins, regardless of arrival order."""
    subscription: int
    normal_form: bytes | None
    """The encoded filter, or None to remove the subscription."""
    member: GroupMember | None = None

    @property
    def size(self) -> int:
        """The size of the encoded filter in bytes, as a measure of the matcher's work."""
        return len(self.normal_form or b"")


class ChangeSubscriptions(Message, frozen=True, array_like=True, tag=7, gc=False):
    """Connection point to access point: clients have opened, changed or closed these subscriptions."""

    changes: list[SubscriptionChange]


class ApplyChanges(Message, frozen=True, array_like=True, tag=8, gc=False):
    """Access point to the matchers that own the subscriptions: apply changes from the given connection point."""

    epoch: int
    connection_point: int
    changes: list[SubscriptionChange]


class Applied(Message, frozen=True, array_like=True, tag=9, gc=False):
    """Matcher to access point: these subscription changes are applied, and hold for all later publications."""

    connection_point: int
    changes: list[int]


class Changed(Message, frozen=True, array_like=True, tag=10, gc=False):
    """Access point to connection point: every owning matcher has applied these subscription changes."""

    changes: list[int]
    since: int
    """The epoch in which the access point last started or recovered, used to detect stale confirmations.

    A later Recover invalidates this message: a confirming matcher may have failed, so the changes are resent.
    """


SubscriptionMessage = ChangeSubscriptions | ApplyChanges | Applied | Changed
