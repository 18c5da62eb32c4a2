"""The representations of a durable session's notification: in the queue, on disk, and in a Notify frame."""

from operator import attrgetter

import msgspec

from cluster.wire import columns
from cluster.wire.frames import DELAYED, GIVEN, REDELIVERED, SUSPECT, Facts, Notify

ENTRY_BYTES = 64
"""The approximate bytes per queued notification besides its payload and numbers. A rule's result counts twice."""

RunKey = tuple[str, int, int]
"""A notification's origin: (publisher, instance, time of acceptance in microseconds since 1970)."""


class StoredNotification(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The on-disk form of an `OwedNotification`."""

    run: RunKey
    sequence: int
    numbers: bytes
    payload: bytes
    given: bool = False
    again: bool = False
    """Whether the client may have received the notification before its subscription was paused."""
    facts: Facts | None = None
    told_under: bytes = b""


_position, _payload, _numbers, _is_given = map(attrgetter, ("position", "payload", "numbers", "given"))
_facts, _required_fields = attrgetter("facts"), attrgetter("run", "sequence", "numbers", "payload")
_encode = msgspec.msgpack.Encoder().encode
decode_entries = msgspec.msgpack.Decoder(list[StoredNotification]).decode


class OwedNotification(msgspec.Struct, gc=False):
    """An unacknowledged notification in a durable session's queue."""

    position: int  # in the session's queue; 0 until it is pushed
    run: RunKey
    sequence: int
    numbers: bytes  # the matching subscriptions, as a column of uint32
    payload: bytes
    given: bool = False
    """Whether it is a retained message that was queued for a new subscription."""
    facts: Facts | None = None
    """The details of a rule's result; None for an ordinary notification."""
    told_under: bytes = b""
    """For a rule's result, a hash of the user's receive permission at the time when the result was emitted."""
    size: int = 0
    """The bytes that the notification counts against the quota. The queue that holds it calls `measure`."""
    count: int = 0
    """The running count of notifications appended to the queue, including this one."""
    end: int = 0
    """The running total of bytes appended to the queue, including this notification."""

    @classmethod
    def stored(cls, position: int, one: StoredNotification) -> OwedNotification:
        """Build a notification from its on-disk form."""
        return cls(position, one.run, one.sequence, one.numbers, one.payload, one.given, one.facts, one.told_under)

    def to_store(self, *, again: bool = False) -> StoredNotification:
        return StoredNotification(
            self.run, self.sequence, self.numbers, self.payload, self.given, again, self.facts, self.told_under
        )

    def measure(self) -> int:
        """Set and return `size`."""
        self.size = len(self.payload) + len(self.numbers) + (ENTRY_BYTES if self.facts is None else 2 * ENTRY_BYTES)
        return self.size


def encode_entries(entries: list[OwedNotification]) -> bytes:
    """Encode a segment for `decode_entries`. Ordinary notifications leave out the fields that have a default."""
    is_ordinary = not any(map(_is_given, entries)) and not any(map(_facts, entries))
    return _encode(list(map(_required_fields if is_ordinary else OwedNotification.to_store, entries)))


class NotifyBatch(msgspec.Struct, frozen=True):
    """The notifications of one Notify frame. Either all of them are rule results or none is."""

    entries: list[OwedNotification]
    again: list[bool]
    """For each notification, whether it is flagged as redelivered."""
    suspects: list[int] = []
    """The indexes of those that have used half of their `max_deliver` deliveries."""
    delayed: list[int] = []
    """The indexes of those that were refused on an earlier connection, and are not due yet."""

    def __len__(self) -> int:
        return len(self.entries)

    @property
    def ordinary_range(self) -> range | None:
        """The positions, if they are consecutive and none is a redelivery, a retained message or a rule's result."""
        entries = self.entries
        if entries[0].facts is not None or any(self.again) or any(map(_is_given, entries)):
            return None
        positions = range(entries[0].position, entries[-1].position + 1)  # only redeliveries are sent out of order
        return positions if len(positions) == len(entries) else None

    def columns(self) -> tuple[bytes, bytes]:
        """Return the joined payloads, and the joined subscription numbers."""
        return b"".join(map(_payload, self.entries)), b"".join(map(_numbers, self.entries))

    def frame(self) -> Notify:
        runs: dict[RunKey, int] = {}
        run = [runs.setdefault(entry.run, len(runs)) for entry in self.entries]
        flags = [REDELIVERED * again | GIVEN * one.given for again, one in zip(self.again, self.entries, strict=True)]
        for index in self.suspects:
            flags[index] |= SUSPECT
        for index in self.delayed:
            flags[index] |= DELAYED
        payload, numbers = self.columns()
        return Notify(
            list(runs),
            columns.pack(columns.UINT32, run),
            columns.pack(columns.UINT64, [entry.sequence for entry in self.entries]),
            columns.pack(columns.UINT32, [len(entry.payload) for entry in self.entries]),
            columns.pack(columns.UINT32, [len(entry.numbers) // 4 for entry in self.entries]),
            numbers,
            payload,
            columns.pack(columns.UINT64, map(_position, self.entries)),
            bytes(flags),
            [entry.facts for entry in self.entries if entry.facts is not None],
        )
