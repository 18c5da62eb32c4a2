"""Messages with which a connection point moves sessions to another. See `connection_point/migration/`."""

from typing import Literal

import msgspec

Mark = tuple[str, int, int]
"""A publisher's client id, its instance, and its last sequence number."""
Match = tuple[int, str, int, int]
"""A subscription's number, and the publisher, instance and sequence of a publication."""


class DurableOffer(msgspec.Struct, frozen=True, array_like=True, tag=0, gc=False):
    after: int
    """The queue position after which the receiver appends the session's new notifications."""
    subscriptions: list[tuple[int, str, str, bytes]]
    """(number, filter text, slow-consumer policy, encoded filter) of each subscription."""
    context: dict[str, bool | int | float | str] = {}
    """The client's context: the values of the `$name` variables in its subscriptions' filters."""
    guest: tuple[str, str, bytes] | None = None
    """The fields of the client's `GuestLogin`, by which the offline session follows changes of its role."""
    blocks_all: bool = False
    """Whether all subscriptions have the policy `block`, as the operator can choose for an MQTT session."""


class MqttOffer(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    session: bytes  # an encoded `OfferedSession`


class SdkOffer(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    successor: int  # the key of the session that the client has opened at the receiver
    instance: int


class DurableCut(msgspec.Struct, frozen=True, array_like=True, tag=0, gc=False):
    state: bytes
    """The session's saved state. Like `deliveries`, it is in the on-disk format."""
    deliveries: bytes
    segments: list[tuple[int, bytes]]
    """The queue, as (first position, segment in the on-disk format). ShareMessages has brought the messages."""
    marks: list[Mark]
    """The last publication that the session accepted from each recent publisher."""
    rule_states: bytes = b""
    replays: bytes = b""
    """The serialised positions of the subscriptions with `since`."""
    brings_socket: bool = False
    """Whether the client's connection is on its way to the receiver too."""
    away_ms: int | None = None
    """How long the client has been offline, which counts towards its will delay and expiry. None restarts both."""


class MemoryCut(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    marks: list[Mark]
    matches: list[Match]  # see `SessionMarks.matches`
    receives: str | None  # the receive permission under which the rules built their state
    rule_states: bytes


Word = Literal["busy", "held", "taken", "refused", "unknown"]
Offer = DurableOffer | MqttOffer | SdkOffer
Cut = DurableCut | MemoryCut


class PrepareMove(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=7, gc=False):
    """Asks the receiver to open a copy of a session. Both connection points then get its notifications."""

    handover: int
    """The donor's number for this attempt."""
    client_id: str
    is_cut: bool
    """Whether the offer is repeated after the cut, so that the receiver must have had a copy."""
    offer: Offer


class ShareMarks(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=30, gc=False):
    """The donor's watermarks, once for all the sessions without a disk whose offers follow (`SessionMarks.base`)."""

    handovers: list[int]
    marks: list[Mark]


class ShareMessages(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=31, gc=False):
    """Queued messages that the receiver keeps, because the following durable cuts refer to them."""

    contents: dict[int, tuple[tuple[str, int, int], int, bytes]]
    """(origin, sequence, payload) by the donor's message number."""


class ForgetMessages(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=32, gc=False):
    """No further cut refers to these messages, unless ShareMessages brings them again."""

    numbers: list[int]


class TransferSession(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=8, gc=False):
    """Completes the receiver's copy. Once a durable cut is on its disk, the receiver owns the session."""

    handover: int
    client_id: str
    cut: Cut


class AboutHandover(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=9, gc=False):
    """The receiver's reply to PrepareMove or TransferSession."""

    handover: int
    client_id: str
    word: Word
    """The status of the handover.

    busy     the receiver cannot decide yet, so repeat PrepareMove later
    held     the matchers have the subscriptions, so TransferSession can follow
    taken    the receiver now owns the session
    refused  the receiver is departing too, or cannot open or keep the copy
    unknown  the receiver has no record of this attempt, so restart with PrepareMove
    """


class CancelMove(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=10, gc=False):
    """Cancels a handover: the receiver closes the subscriptions that it opened for this attempt."""

    handover: int
    client_id: str


Ending = Literal["by the broker", "lost", "goodbye"]
"""How a connection has ended, which decides whether its will is held, due or deleted."""


class CancelSocket(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=76, gc=False):
    """The socket that a TransferSession has announced could not be passed, so the receiver must not wait for it."""

    client_id: str
    ending: Ending = "by the broker"


class ExpectClients(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=34, gc=False):
    """MQTT clients with these IP addresses are about to reconnect, and should reach the connection point `slot`.

    Without addresses, the clients that were announced before are still to come.
    """

    slot: int
    addresses: list[str]


AboutSession = (
    ShareMarks
    | ShareMessages
    | ForgetMessages
    | PrepareMove
    | TransferSession
    | AboutHandover
    | CancelMove
    | CancelSocket
)
