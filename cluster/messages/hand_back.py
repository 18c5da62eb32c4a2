"""Messages that pass a leaving member's publications to its shared group (`connection_point/hand_back/`)."""

import msgspec

from cluster.messages.subscriptions import GroupMember


class SharedMessage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A publication, or a split message, that one member of a shared group has to receive."""

    run: tuple[str, int, int]
    """(publisher, instance, time of acceptance in microseconds since 1970)."""
    sequence: int
    payload: bytes


class ListedMember(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An open subscription of a shared group."""

    subscription: int
    change: int
    """The subscription's latest `SubscriptionChange`. An offer is refused if there has been another since."""
    normal_form: bytes
    """The encoded filter, which includes the user's permission."""
    member: GroupMember
    instance: int  # of the session's latest connection
    is_settled: bool
    """Whether the session is not moving, and its filter has the user's current permission."""
    has_space: bool


class AskMembers(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=110, gc=False):
    """Asks a connection point for its members of these groups."""

    request: int
    groups: set[int]


class MembersListed(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=111, gc=False):
    request: int
    members: list[ListedMember]


class OfferMessages(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=112, gc=False):
    """Asks a member's connection point to queue these messages for it."""

    request: int
    subscription: int
    change: int
    messages: list[SharedMessage]
    is_overdue: bool
    """Whether they must be queued even if the queue is full, so that its policy applies."""


class MessagesTaken(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=113, gc=False):
    """The first `count` messages of an offer are queued, and on disk if the session is persistent."""

    request: int
    count: int


AboutHandBack = AskMembers | MembersListed | OfferMessages | MessagesTaken
