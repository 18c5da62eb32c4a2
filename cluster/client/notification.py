"""One notification, as the application sees it."""

from __future__ import annotations

import struct

import msgspec

from cluster.client.attributes import Value
from cluster.client.positions import Positions
from cluster.errors import SessionError
from cluster.wire.codec import decode
from cluster.wire.content import CONTENT, Content, has_content, take_content
from cluster.wire.frames import Facts
from cluster.wire.results import PUBLISHER_PREFIX, SCOPE_ATTRIBUTE, take_facts

_attributes = msgspec.msgpack.Decoder(dict[str, Value])
_encode = msgspec.msgpack.Encoder().encode


class Notification(msgspec.Struct, gc=False, eq=False, weakref=False):
    """A publication on its way to this client; once per client, however many of its subscriptions match.

    The streams of all matching subscriptions are given this same object. Nothing is decoded before it is asked for.
    """

    _run: tuple[str, int, int]
    """(publisher, instance, microseconds since 1970)."""
    sequence: int
    """The publisher's own number of the publication; rises for one publisher and `instance`."""
    _payload: bytes
    _numbers: bytes | tuple[int, ...]
    """Little-endian uint32 as they came, or decoded and ascending."""
    _holders: int
    """How many streams have not taken it yet; at 0 or below it uses no credit."""
    _decoded: dict[str, Value] | None = None
    position: int = 0
    """In a durable session its place among all notifications, which names it for good; else 0. Places rise, with gaps
    where something valid might have come, or where the session has moved to another connection point."""
    redelivered: bool = False
    """It may have been delivered before, to this program or an earlier one, and was not acknowledged."""
    _positions: Positions | None = None
    initial: bool = False
    """It was published before its subscription was opened, or restored, and was still valid; or it is told anew, as
    `Subscription.current` has asked for it. False for a live one."""

    _facts: Facts | None = None
    _content: Content | None = None

    @property
    def attributes(self) -> dict[str, Value]:
        """The publication's attributes. Decoded at the first use and kept; shared, so don't change the dict.

        Raises: CodecError where the bytes are not a publication.
        """
        decoded = self._decoded
        if decoded is None:
            decoded = decode(_attributes, self._payload)
            if CONTENT in decoded:
                self._content = take_content(decoded)
            if SCOPE_ATTRIBUTE in decoded and self._facts is None:
                self._facts = take_facts(self._run[0], self.sequence, decoded)
            self._decoded = decoded
        return decoded

    @property
    def content(self) -> bytes | None:
        """What an MQTT client has sent, unaltered; None for a publication of the SDK, which has attributes alone."""
        content = self._sent
        return None if content is None else content.payload

    @property
    def content_type(self) -> str | None:
        """What the content is, as its publisher says it; None if it does not."""
        content = self._sent
        return None if content is None else content.content_type

    @property
    def properties(self) -> tuple[tuple[str, str], ...]:
        """The user properties of MQTT 5, in their order; a name may come several times."""
        content = self._sent
        return () if content is None else content.user_property

    @property
    def _sent(self) -> Content | None:
        if self._content is None and has_content(self._payload):
            self.attributes  # noqa: B018  decodes both
        return self._content

    @property
    def publisher(self) -> str:
        """The publishing client's id."""
        return self._run[0]

    @property
    def time(self) -> float:
        """When a connection point took the publication in: seconds since 1970-01-01 UTC, to the microsecond."""
        return self._run[2] / 1e6

    @property
    def instance(self) -> int:
        """Differs for each run of a publisher; (publisher, instance, sequence) names a publication for good."""
        return self._run[1]

    @property
    def subscription_ids(self) -> tuple[int, ...]:
        """The ids of this client's subscriptions that match, ascending."""
        numbers = self._numbers
        if isinstance(numbers, bytes):
            numbers = self._numbers = decode_numbers(numbers)
        return numbers

    @property
    def payload(self) -> bytes:
        """The attributes as they came: one msgpack map. What an MQTT client has sent is in `content`."""
        hides_some = has_content(self._payload) or self._run[0].startswith(PUBLISHER_PREFIX)
        return _encode(self.attributes) if hides_some else self._payload

    @property
    def _told(self) -> Facts | None:
        """What the subscription's rule says of it, or else the condition that has published it."""
        if self._facts is None and self._run[0].startswith(PUBLISHER_PREFIX):
            self.attributes  # noqa: B018  decodes both
        return self._facts

    @property
    def what(self) -> str:
        """What the subscription's rule tells with this: "entered" or "left" (`when`), "silent" or "back" (`silent`),
        "urgent", "report" (`show`, whose values are the attributes), else "reading", as always without a rule.

        "full": a key beyond the limit was not taken; "restarted": the rule has forgotten everything, as its connection
        was lost or has moved, and begins with this.
        """
        return "reading" if self._told is None else self._told.what

    @property
    def per(self) -> Value | tuple[Value, ...]:
        """Whom it is about, as `per` says: a station, or a tuple of several values; None without `per`."""
        key = None if self._told is None else self._told.key
        if key is None:
            return None
        return key[0] if len(key) == 1 else tuple(key)

    @property
    def at(self) -> float:
        """When it became true, which may be later than `time`: seconds since 1970-01-01 UTC."""
        return self.time if self._told is None else self._told.at_us / 1e6

    @property
    def since(self) -> float | None:
        """Since when that was so which began ("entered"), has ended ("left"), or is missed ("silent")."""
        return self._told.since_us / 1e6 if self._told is not None and self._told.since_us else None

    @property
    def rank(self) -> int | None:
        """Its place in a `top`, from 1."""
        return self._told.rank or None if self._told is not None else None

    @property
    def number(self) -> int:
        """What a rule tells is numbered 1, 2, 3 ...; a gap shows that something was dropped. 0 without a rule."""
        return 0 if self._told is None else self._told.number

    @property
    def late(self) -> bool:
        """Whether the reading came so late that the rule had dealt with its time already."""
        return self._told is not None and self._told.late

    async def ack(self, *, upto: bool = False) -> None:
        """Acknowledge: the durable session need not bring this again; with `upto`, nor anything up to its position.

        Without `manual_ack` that happens by itself when the stream is asked for the next one. It is on its way when
        this returns; a crash of the broker before it is there brings the notification again, flagged.
        Raises: SessionError where the session is not durable or has ended; ConnectionLostError when the client has.
        """
        self._of_session().acknowledge(self.position, upto=upto)

    async def refuse(self) -> None:
        """Ask for this again. It comes flagged: at once the first time, then after a delay that doubles
        from 0.1 to 60 s, during which later notifications go on. After `max_deliver` deliveries it goes to the dead
        letters. Nothing happens where it is acknowledged. Raises: as `ack`."""
        self._of_session().refuse(self.position)
        self._holders = 0  # that the stream goes on does not settle it

    def _of_session(self) -> Positions:
        if self._positions is None:
            raise SessionError("only a durable session's notifications are acknowledged one by one")
        return self._positions

    def __repr__(self) -> str:
        if self._told is not None:
            return (
                f"Notification(what={self.what!r}, per={self.per!r}, at={self.at!r}, number={self.number}, "
                f"subscription_ids={self.subscription_ids}, attributes={self.attributes!r})"
            )
        return (
            f"Notification(publisher={self.publisher!r}, sequence={self.sequence}, time={self.time!r}, "
            f"subscription_ids={self.subscription_ids}, attributes={self.attributes!r})"
        )


def decode_numbers(data: bytes) -> tuple[int, ...]:
    """Return the uint32 of the bytes, ascending."""
    return tuple(sorted(struct.unpack(f"<{len(data) // 4}I", data)))
