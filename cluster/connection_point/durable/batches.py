"""The notifications that a durable session sends together, and their Notify frame."""

from collections.abc import Iterator
from operator import attrgetter

import msgspec

from cluster.connection_point.durable.entries import OwedNotification, RunKey
from cluster.wire import columns
from cluster.wire.frames import DELAYED, GIVEN, REDELIVERED, SUSPECT, Notify

_position, _run, _sequence, _payload = map(
    attrgetter, ("position", "message.run", "message.sequence", "message.payload")
)
_numbers, _is_given, _facts = map(attrgetter, ("envelope.numbers", "envelope.given", "envelope.facts"))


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
        if entries[0].envelope.facts is not None or any(self.again) or any(map(_is_given, entries)):
            return None
        positions = range(entries[0].position, entries[-1].position + 1)  # only redeliveries are sent out of order
        return positions if len(positions) == len(entries) else None

    def columns(self) -> tuple[Iterator[RunKey], bytes, bytes]:
        """Return each notification's origin, the joined payloads, and the joined subscription numbers."""
        entries = self.entries
        return map(_run, entries), b"".join(map(_payload, entries)), b"".join(map(_numbers, entries))

    def frame(self) -> Notify:
        entries = self.entries
        origins, payload, numbers = self.columns()
        runs: dict[RunKey, int] = {}
        run = [runs.setdefault(one, len(runs)) for one in origins]
        flags = [
            REDELIVERED * one | GIVEN * other for one, other in zip(self.again, map(_is_given, entries), strict=True)
        ]
        for index in self.suspects:
            flags[index] |= SUSPECT
        for index in self.delayed:
            flags[index] |= DELAYED
        return Notify(
            list(runs),
            columns.pack(columns.UINT32, run),
            columns.pack(columns.UINT64, map(_sequence, entries)),
            columns.pack(columns.UINT32, map(len, map(_payload, entries))),
            columns.pack(columns.UINT32, [len(one) // 4 for one in map(_numbers, entries)]),
            numbers,
            payload,
            columns.pack(columns.UINT64, map(_position, entries)),
            bytes(flags),
            [facts for facts in map(_facts, entries) if facts is not None],
        )
