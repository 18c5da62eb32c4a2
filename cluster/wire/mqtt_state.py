"""The MQTT-specific state of a persistent session: the packet identifiers in use, and the will."""

from typing import NamedTuple

import msgspec

IDENTIFIERS = 65_535
PUBACK_DUE = 4  # the packet type
RESERVED_IDS_MAX = 4096
"""The number of packet identifiers in use above which a persistent session frees them early.

Normally the identifier of a completed delivery is kept, to detect a redelivery. Above this number, it is freed as soon
as the delivery completes. It is therefore also the limit of `mqtt.in_flight_messages`.
"""

WILL_BIT = 1 << 63
"""A will has the instance of its connection, with this bit inverted."""


def instance_of(login_us: int, connection: int) -> int:
    """Return an MQTT connection's instance, which has 64 bits: its login's time, and the low 12 bits of its number."""
    return (login_us << 12 | connection & 0xFFF) & (1 << 64) - 1


def login_time_of(instance: int | None) -> int:
    return (instance or 0) >> 12


class SentMessage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An outgoing PUBLISH of QoS 1 or 2."""

    position: int
    """The position of its notification in the durable session."""
    copy: int
    """Distinguishes several PUBLISH packets for the same notification."""
    due: int
    """The packet type expected next from the client, or 0 when the exchange is complete."""


class SentRange(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Outgoing PUBLISH packets of QoS 1 that await their PUBACKs, one for each position from `first` on.

    Their identifiers follow from the positions, and do not wrap within a range. A range is only a short form of the
    records that `listed` returns, and its owner replaces it with them when anything happens out of order.
    """

    first: int
    copies: list[int]
    """For each packet in order, the value that `SentMessage.copy` would have."""

    @property
    def packet_ids(self) -> range:
        first_id = (self.first - 1) % IDENTIFIERS + 1
        return range(first_id, first_id + len(self.copies))

    def is_followed_by(self, other: SentRange) -> bool:
        return other.first == self.first + len(self.copies) and other.first % IDENTIFIERS != 1

    def joined(self, other: SentRange) -> SentRange:
        return SentRange(self.first, self.copies + other.copies)

    def without(self, count: int) -> SentRange | None:
        """Return the range without its first `count` packets, or None if it has no others."""
        return SentRange(self.first + count, self.copies[count:]) if count < len(self.copies) else None

    def listed(self) -> dict[int, SentMessage]:
        packets = zip(self.packet_ids, enumerate(self.copies, self.first), strict=True)
        return {packet_id: SentMessage(position, copy, PUBACK_DUE) for packet_id, (position, copy) in packets}


class ReceivedMessage(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """An incoming PUBLISH of QoS 2 that is waiting for its PUBREL, with the id under which it was published."""

    instance: int
    sequence: int
    checksum: int
    """A checksum of the topic and payload."""
    is_acknowledged: bool = False
    """Whether the cluster has acknowledged the publication. Recorded if it is retained, or its connection has ended."""
    readings: int = 1
    """How many sequence numbers the message has taken (`split.py`)."""
    home: int | None = None
    """The publication's `Run.home`, which the connection point adds when it stores the record."""


class DetachedPublication(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A publication, such as a will, that is outside the sequence numbering of the client's current connection."""

    instance: int
    sequence: int
    payload: bytes
    valid_for_ms: int
    key: str
    """The key under which the publication is retained, or "".

    If `valid_for_ms` is 0, the retained message with this key is withdrawn instead.
    """
    home: int | None = None
    """For a retransmission, the `Run.home` of the original."""


class LoginWill(NamedTuple):
    """What a CONNECT says about the device's wills."""

    publication: DetachedPublication | None = None
    delay_s: int = 0
    is_clean_start: bool = False  # which ends the delay of the session's older will


class GuestLogin(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The role that a token or the user directory granted to one login."""

    role: str
    """The role granted to the login. Empty if the users file defines the user's role."""
    source: str
    """The section of the users file that allowed the login: `tokens` or `hook`."""
    terms: bytes
    """A digest of the users file's `tokens` or `hook` section at the time of the login."""


class MqttState(msgspec.Struct, array_like=True):
    """A persistent MQTT session's will, and its unfinished QoS exchanges by packet identifier."""

    sent: dict[int, SentMessage] = {}
    received: dict[int, ReceivedMessage] = {}
    will: DetachedPublication | None = None
    will_delay_s: int = 0
    guest: GuestLogin | None = None
    """The login of the client that set the will, if it used a token or the user directory.

    None for other logins and without authentication.
    """
    closed: dict[int, str] = {}
    """The filters of closed subscriptions that still have unacknowledged messages, by subscription number."""
    instance: int | None = None
    """The instance of the session's latest MQTT connection; None until the first CONNACK."""
    will_hold_s: int = 0
    """If the broker has ended that connection: how long the will and the session's expiry wait at least."""
    sent_range: SentRange | None = None
    """Further outgoing exchanges, besides those in `sent`."""

    def list_range(self) -> None:
        """Move the exchanges of `sent_range` to `sent`."""
        if self.sent_range is not None:
            self.sent |= self.sent_range.listed()
            self.sent_range = None

    @property
    def has_begun(self) -> bool:
        """Whether a login has completed. Older versions stored no instance."""
        return self.instance is not None or bool(self.sent or self.received)
