"""The envelope for messages between connection points. `connection_point/channel.py` describes the protocol."""

import msgspec

from cluster.messages.base import Message
from cluster.messages.broker_metrics import AboutMetrics
from cluster.messages.forwarded import AboutClient
from cluster.messages.hand_back import AboutHandBack
from cluster.messages.handover import AboutSession, ExpectClients
from cluster.messages.interest import AboutInterest
from cluster.messages.retained import AboutRetained
from cluster.messages.sessions import LoginNotices


class SharedRuleSkipped(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=50, gc=False):
    """Notifies the subscribers of a shared rule that the rule has skipped some input.

    `name` identifies the rule. The other fields are those of the Skipped frame.
    """

    name: str
    reason: str
    count: int
    detail: str
    rule: str
    has_used: bool


class FindProgress(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=51, gc=False):
    """Asks how far these gateways and links have delivered. Only the connection point of each one answers."""

    publishers: list[str]


class FoundProgress(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=52, gc=False):
    """A gateway or link has delivered everything that its own broker accepted before this Unix time."""

    publisher: str
    until_us: int
    is_assumed: bool = False
    """Whether the publisher cannot be asked, and is only known to be connected at that time."""


class BirthsDeclared(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=53, gc=False):
    """The aliases of Sparkplug edge nodes. They replace those with a lower version."""

    records: list[bytes]


AboutRules = SharedRuleSkipped | FindProgress | FoundProgress
Relayed = (
    AboutRetained
    | AboutSession
    | AboutClient
    | AboutMetrics
    | AboutInterest
    | AboutRules
    | AboutHandBack
    | BirthsDeclared
    | ExpectClients
    | LoginNotices
)


class Relay(Message, frozen=True, array_like=True, tag=100, gc=False):
    """A piece (segment) of a message between two connection points, which an access point forwards."""

    sender: int  # the slot of a connection point, like `receiver`
    sender_incarnation: int
    receiver: int
    receiver_incarnation: int
    is_bulk: bool
    """Whether the segment belongs to the bulk data stream, which is separate from the stream for other messages."""
    acknowledged: int
    """The number of segments that the sender has received in the opposite direction."""
    number: int  # the segment's sequence number in its stream
    data: bytes
    """Part of an encoded `Relayed` message. Empty if the segment is only an acknowledgement."""
    is_last: bool
    """Whether the segment completes its message."""
    missing: int = 0
    """The number of segments that the sender is missing, starting at number `acknowledged`.

    Segments count as missing once a later one has arrived.
    """
