"""Messages with which a connection point moves sessions to another. See `connection_point/migration/`."""

from __future__ import annotations

import msgspec

SharedMatch = tuple[int, str, int, int]
"""A subscription's number, and the publisher, instance and sequence of a publication."""


class PrepareMove(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=7, gc=False):
    """Step 1 of a session migration: asks the receiver to open the session's subscriptions.

    Both connection points then get the session's notifications.
    """

    handover: int
    """The sender's id for this migration attempt."""
    client_id: str
    frozen: bool
    """Whether the sender has stopped accepting notifications for the session."""
    after: int
    """The queue position after which the receiver appends the session's new notifications."""
    subscriptions: list[tuple[int, str, str, bytes]]
    """(number, filter text, slow-consumer policy, encoded filter) of each subscription."""
    context: dict[str, bool | int | float | str] = {}
    """The client's context: the values of the `$name` variables in its subscriptions' filters."""
    guest: tuple[str, str, bytes] | None = None
    """The fields of the client's `GuestLogin`, by which the offline session follows changes of its role."""


class TransferSession(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=8, gc=False):
    """Step 2 of a session migration: the stored data. Once it is on disk, the receiver owns the session."""

    handover: int
    client_id: str
    state: bytes
    """The session's saved state. Like `deliveries`, it is in the on-disk format."""
    deliveries: bytes
    entries: bytes
    """Unacknowledged notifications, encoded as (position, on-disk entry)."""
    marks: list[tuple[str, int, int]]
    """(publisher, instance, sequence) of the last publication that the session accepted from each publisher."""
    rule_states: bytes = b""
    """The serialised rule state."""
    replays: bytes = b""
    """The serialised positions of the subscriptions with `since`."""
    brings_socket: bool = False
    """Whether the client's connection is on its way to the receiver too."""
    given: list[SharedMatch] = []
    """What the session's shared subscriptions have received since PrepareMove."""
    away_ms: int | None = None
    """How long the client has been offline, which counts towards its will delay and expiry. None restarts both."""


class AboutHandover(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=9, gc=False):
    """The receiving connection point's reply to either step of a durable session's migration."""

    handover: int
    client_id: str
    word: str
    """The status of the migration.

    busy     the receiver cannot decide yet, so repeat PrepareMove later
    held     the matchers have the subscriptions, so TransferSession can follow
    taken    the receiver now owns the session
    refused  the receiver is also departing, so try another connection point
    unknown  the receiver has no record of this attempt, so restart with PrepareMove
    """


class CancelMove(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=10, gc=False):
    """Cancel a session migration: the receiver closes the subscriptions that it opened for this attempt."""

    handover: int
    client_id: str


class CancelSocket(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=76, gc=False):
    """The socket that a TransferSession has announced could not be passed, so the receiver must not wait for it."""

    client_id: str


class TransferRules(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=30, gc=False):
    """Transfers the state of a migrating client's subscription rules to its new session.

    `former` is the old session, and `successor` the new one.
    """

    former: int
    successor: int
    client_id: str
    instance: int
    state: bytes


class RulesTaken(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=31, gc=False):
    """Confirms receipt of a migrating client's rule state (TransferRules), even if no session expects it."""

    former: int


class CloseSuccessor(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=35, gc=False):
    """Asks the receiver to close a migrating SDK client's new session, in which a recovery may have left a gap."""

    successor: int
    client_id: str


class OfferClient(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=32, gc=False):
    """Asks the receiver to open a moving MQTT client's clean session. An empty `offer` cancels the move."""

    number: int  # the sender's id for this move, echoed in AboutOffer
    offer: bytes


class AboutOffer(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=33, gc=False):
    """The receiver's report on an OfferClient."""

    number: int
    is_held: bool  # true: the session now gets notifications; false: the move is complete, refused or cancelled


class ExpectClients(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=34, gc=False):
    """MQTT clients with these IP addresses are about to reconnect, and should reach the connection point `slot`."""

    slot: int
    addresses: list[str]


AboutSession = TransferRules | RulesTaken | PrepareMove | TransferSession | AboutHandover | CancelMove | CancelSocket
