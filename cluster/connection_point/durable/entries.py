"""What a durable queue holds for each notification: a shared message, and an envelope with the rest."""

from collections.abc import Sequence
from functools import lru_cache
from operator import attrgetter

import msgspec

from cluster.wire.frames import Facts

MESSAGE_BYTES = 48
"""What a message counts as against the limits, besides its payload."""
REFERENCE_BYTES = 16
"""What a notification counts as, besides its message and its subscription numbers."""
RESULT_BYTES = 64
"""What the details of a rule's result count as."""

RunKey = tuple[str, int, int]
"""A notification's origin: (publisher, instance, time of acceptance in microseconds since 1970)."""
Content = tuple[RunKey, int, bytes]
"""All that identifies a message: (origin, the publisher's sequence number, payload)."""

size_of = attrgetter("size")
content_of = attrgetter("run", "sequence", "payload")


class HeldMessage(msgspec.Struct, eq=False, gc=False):
    """A publication in the `MessageStore`. Only the store changes one."""

    run: RunKey
    sequence: int
    payload: bytes
    size: int
    number: int
    holders: int = 0
    """How many notifications refer to the message."""
    block: int = 0
    """The number of the first message in its block; 0 until it is written, and negative once it is freed."""


class Envelope(msgspec.Struct, frozen=True, gc=False):
    """The part of a notification that is not its message. Use `envelope_of` to create one."""

    numbers: bytes  # the matching subscriptions, as a column of uint32
    size: int
    given: bool
    """Whether the message is a retained one that was queued for a new subscription."""
    again: bool
    """In a paused queue: whether the client may have received the notification before the pause."""
    facts: Facts | None
    """The details of a rule's result; None for an ordinary notification."""
    told_under: bytes
    """For a rule's result, a hash of the user's receive permission at the time when the result was emitted."""

    def narrowed(self, numbers: bytes, *, again: bool = False) -> Envelope:
        """Return the envelope for some of the matching subscriptions."""
        return envelope_of(numbers, self.facts, self.told_under, given=self.given, again=again)


def envelope_of(
    numbers: bytes, facts: Facts | None = None, told_under: bytes = b"", *, given: bool = False, again: bool = False
) -> Envelope:
    size = REFERENCE_BYTES + len(numbers) + (0 if facts is None else RESULT_BYTES)
    return Envelope(numbers, size, given, again, facts, told_under)


ordinary_envelope = lru_cache(maxsize=256)(envelope_of)
"""Returns a shared envelope for a live match of these subscription numbers."""


class Entries(msgspec.Struct, gc=False):
    """Notifications that have no positions yet. Many queues can add the same object, and none changes its lists."""

    messages: list[HeldMessage]
    envelopes: list[Envelope]
    size: int
    """The bytes that they count against a session's quota."""
    envelope_bytes: int
    """The part of `size` that is not shared with other queues."""
    encoded: msgspec.Raw | None = None
    """Their stored form, once the first queue has needed it."""

    @classmethod
    def of(cls, messages: list[HeldMessage], envelopes: list[Envelope]) -> Entries:
        envelope_bytes = sum(map(size_of, envelopes))
        return cls(messages, envelopes, sum(map(size_of, messages)) + envelope_bytes, envelope_bytes)

    @classmethod
    def copied(cls, notifications: Sequence[OwedNotification]) -> Entries:
        return cls.of([one.message for one in notifications], [one.envelope for one in notifications])

    def cost(self) -> int:
        """Return what these queued notifications take of the shared limit: each message is divided by its holders."""
        return self.envelope_bytes + sum([message.size // message.holders for message in self.messages])


class OwedNotification(msgspec.Struct, frozen=True, gc=False):
    """A view of the unacknowledged notification at one position. A queue creates it when it is asked."""

    position: int
    message: HeldMessage
    envelope: Envelope

    @property
    def run(self) -> RunKey:
        return self.message.run

    @property
    def sequence(self) -> int:
        return self.message.sequence

    @property
    def payload(self) -> bytes:
        return self.message.payload

    @property
    def numbers(self) -> bytes:
        return self.envelope.numbers

    @property
    def given(self) -> bool:
        return self.envelope.given

    @property
    def facts(self) -> Facts | None:
        return self.envelope.facts

    @property
    def size(self) -> int:
        """The bytes that the notification counts against its session's quota."""
        return self.message.size + self.envelope.size

    def with_payload(self, payload: bytes) -> OwedNotification:
        """Return a view that has another payload, for sending only."""
        message = HeldMessage(self.run, self.sequence, payload, len(payload) + MESSAGE_BYTES, self.message.number)
        return OwedNotification(self.position, message, self.envelope)
