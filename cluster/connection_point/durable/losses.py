"""Records the notifications removed from a durable session's queue, until they are reported to the client."""

from collections import Counter
from collections.abc import Container, Iterable

import msgspec

from cluster.connection_point.durable.entries import OwedNotification
from cluster.helpers.empty import NO_DICT
from cluster.wire import columns
from cluster.wire.frames import Dropped

QUOTA, MAX_DELIVER, REJECTED, CLOSED = "quota", "max_deliver", "rejected", "closed"
"""The reasons for removing a notification: over the quota, too many deliveries, rejected, or subscriptions closed.

CLOSED is not a loss, but the client needs to know that the position will not be redelivered.
"""
DAMAGED = "damaged"
"""The reason for a gap of unknown size, which the repair of a session file records."""

Unreported = dict[str, tuple[int, dict[int, int]]]
"""For each reason: the number of removed notifications, and their counts by subscription number."""


class Losses:
    __slots__ = ("_dead", "_dropped", "_positions", "reported", "unreported")

    def __init__(self) -> None:
        self._dropped = self._dead = 0  # quota drops and dead letters, until `take_counts`
        self.unreported: Unreported = NO_DICT
        self.reported: Unreported = NO_DICT
        """The totals sent to this instance of the client, for `Welcome.dropped`."""
        self._positions: dict[str, list[int]] = NO_DICT
        """For each reason, the unreported positions that the client may already have received."""

    def restore(self, unreported: Unreported, reported: Unreported) -> None:
        """Continue with the records of an earlier process, or of the session's former connection point."""
        self.unreported, self.reported = unreported or NO_DICT, reported or NO_DICT

    def record_loss(self, entry: OwedNotification, reason: str, *, sent: bool) -> None:
        """Record a removed notification. `sent` is True if the client may have received it."""
        if reason != QUOTA:
            self._dead += 1
        else:
            self._dropped += 1
        self._make_writable()
        notifications, counts = self.unreported.get(reason, (0, {}))
        for number in columns.unpack(columns.UINT32, entry.numbers):
            counts[number] = counts.get(number, 0) + 1
        self.unreported[reason] = notifications + 1, counts
        if sent:
            self._positions.setdefault(reason, []).append(entry.position)

    def record_deleted(self, reason: str, notifications: int) -> None:
        """Record the unread notifications of the client's previous session, which was deleted."""
        self._make_writable()
        self.unreported[reason] = notifications, {}

    def record_gap(self, subscriptions: Iterable[int]) -> None:
        """Record that damage has destroyed notifications. That counts as one loss in all, and one per subscription."""
        self._make_writable()
        self.unreported.setdefault(DAMAGED, (1, dict.fromkeys(subscriptions, 1)))

    @property
    def unknown_to_client(self) -> int:
        return sum(notifications for notifications, _ in self.unreported.values())

    @property
    def has_gap(self) -> bool:
        """Whether a damaged file may have lost a part of the session, and the client does not know yet."""
        return DAMAGED in self.unreported

    def _make_writable(self) -> None:
        self.unreported, self._positions = self.unreported or {}, self._positions or {}  # NO_DICT is shared

    def take_counts(self) -> tuple[int, int]:
        """Return the numbers of quota drops and of dead letters since the last call."""
        counts = self._dropped, self._dead
        self._dropped = self._dead = 0
        return counts

    def record_closed(self, position: int) -> None:
        """Record a notification whose subscriptions were closed after it was sent."""
        self._make_writable()
        self.unreported.setdefault(CLOSED, (0, {}))
        self._positions.setdefault(CLOSED, []).append(position)

    def take(self, subscriptions: Container[int]) -> list[Dropped]:
        """Return the Dropped frames for all unreported removals, and mark those as reported."""
        frames = [
            Dropped(
                reason,
                notifications,
                sorted(counts.items()),
                columns.pack(columns.UINT64, self._positions.get(reason, ())),
            )
            for reason, (notifications, counts) in self.unreported.items()
        ]
        for reason, (notifications, counts) in self.unreported.items():
            total, earlier = self.reported.get(reason, (0, {}))
            sums = {number: n for number, n in (Counter(earlier) + Counter(counts)).items() if number in subscriptions}
            self.reported = {**self.reported, reason: (total + notifications, sums)}
        self.unreported = self._positions = NO_DICT
        return frames


def dead_letter(client_id: str, entry: OwedNotification, deliveries: int, reason: str, error: str) -> bytes:
    """Return the dead-letter line, in JSON, for a notification. `error` is the text of the client's rejection."""
    publisher, instance, time_us = entry.run
    return msgspec.json.encode(
        {
            "client_id": client_id,
            "position": entry.position,
            "reason": reason,
            **({"error": error} if error else {}),
            "deliveries": deliveries,
            "publisher": publisher,
            "sequence": entry.sequence,
            "instance": instance,
            "time_us": time_us,
            "subscriptions": columns.unpack(columns.UINT32, entry.numbers),
            "attributes": msgspec.msgpack.decode(entry.payload),
            **({} if entry.facts is None else {"facts": msgspec.structs.asdict(entry.facts)}),
        }
    )
