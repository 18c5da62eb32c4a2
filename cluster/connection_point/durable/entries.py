"""A notification that a durable session is owed: in its queue, on disk, and in the frame that the client gets."""

from __future__ import annotations

from dataclasses import dataclass

import msgspec

from cluster.wire import columns
from cluster.wire.frames import GIVEN, REDELIVERED, Facts, Notify

ENTRY_BYTES = 64
"""What a notification costs beyond its payload and its numbers, about, in memory and on disk. Facts double it."""

RunKey = tuple[str, int, int]
"""Where a notification comes from: (publisher, instance, microseconds since 1970)."""


class StoredNotification(msgspec.Struct, frozen=True, array_like=True):
    """A notification on disk. given: to a new subscription, as a valid publication. again: a client may have had it
    before it was set aside. facts, told_under: as in OwedNotification."""

    run: RunKey
    sequence: int
    numbers: bytes
    payload: bytes
    given: bool = False
    again: bool = False
    facts: Facts | None = None
    told_under: bytes = b""


decode_entries = msgspec.msgpack.Decoder(list[StoredNotification]).decode
"""The notifications of a segment, in the order of their positions."""


@dataclass(slots=True)
class OwedNotification:
    """A notification that is not settled.

    blocks:     its publisher waits until there is room for it.
    given:      it was given to a new subscription, as a valid publication.
    facts:      of what a rule has told; else None. told_under: `fingerprint` of what its user could receive then.
    count, end: how many notifications, and bytes, the queue had got up to and with this one.
    """

    position: int
    run: RunKey
    sequence: int
    numbers: bytes
    payload: bytes
    blocks: bool
    given: bool = False
    facts: Facts | None = None
    told_under: bytes = b""
    count: int = 0
    end: int = 0

    @classmethod
    def stored(cls, position: int, one: StoredNotification) -> OwedNotification:
        """Return a notification that was read from disk; no publisher waits for it."""
        return cls(
            position, one.run, one.sequence, one.numbers, one.payload, False, one.given, one.facts, one.told_under
        )

    def to_store(self, *, again: bool = False) -> StoredNotification:
        """Return it as it is on disk."""
        return StoredNotification(
            self.run, self.sequence, self.numbers, self.payload, self.given, again, self.facts, self.told_under
        )

    @property
    def size(self) -> int:
        """What it costs to keep."""
        return len(self.payload) + len(self.numbers) + (ENTRY_BYTES if self.facts is None else 2 * ENTRY_BYTES)


@dataclass(frozen=True, slots=True)
class NotifyBatch:
    """Notifications that go into one frame, all with facts or none. again: which are flagged as delivered before."""

    entries: list[OwedNotification]
    again: list[bool]

    def __len__(self) -> int:
        return len(self.entries)

    def frame(self) -> Notify:
        """Return it as the client gets it."""
        runs: dict[RunKey, int] = {}
        run = [runs.setdefault(entry.run, len(runs)) for entry in self.entries]
        return Notify(
            list(runs),
            columns.pack(columns.UINT32, run),
            columns.pack(columns.UINT64, [entry.sequence for entry in self.entries]),
            columns.pack(columns.UINT32, [len(entry.payload) for entry in self.entries]),
            columns.pack(columns.UINT32, [len(entry.numbers) // 4 for entry in self.entries]),
            b"".join([entry.numbers for entry in self.entries]),
            b"".join([entry.payload for entry in self.entries]),
            columns.pack(columns.UINT64, [entry.position for entry in self.entries]),
            bytes(
                [
                    REDELIVERED * again | GIVEN * entry.given
                    for again, entry in zip(self.again, self.entries, strict=True)
                ]
            ),
            [entry.facts for entry in self.entries if entry.facts is not None],
        )
