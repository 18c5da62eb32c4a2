"""Notifications that were removed from a durable session's queue, until the client is told of them and why."""

from __future__ import annotations

import msgspec

from cluster.connection_point.durable.entries import OwedNotification
from cluster.wire import columns
from cluster.wire.frames import Dropped

QUOTA, MAX_DELIVER, CLOSED = "quota", "max_deliver", "closed"
"""Why a notification was removed: the queue was too long; it was delivered too often; its subscriptions were closed.
The last is no loss, but the client is told that this position does not come again."""

Unreported = dict[str, tuple[int, dict[int, int]]]
"""Reason -> (notifications, number of a subscription -> how many)."""


class Losses:
    """The losses of one session.

    untold:          what the client has not been told of. _positions: by reason, those of them that it was sent before.
    _dropped, _dead: see take_counts.
    """

    def __init__(self) -> None:
        self._dropped = self._dead = 0
        self.unreported: Unreported = {}
        self._positions: dict[str, list[int]] = {}

    def removed(self, entry: OwedNotification, reason: str, *, sent: bool) -> None:
        """A notification is removed. sent: the client may have had it."""
        if reason == MAX_DELIVER:
            self._dead += 1
        else:
            self._dropped += 1
        notifications, counts = self.unreported.get(reason, (0, {}))
        for number in columns.unpack(columns.UINT32, entry.numbers):
            counts[number] = counts.get(number, 0) + 1
        self.unreported[reason] = notifications + 1, counts
        if sent:
            self._positions.setdefault(reason, []).append(entry.position)

    def take_counts(self) -> tuple[int, int]:
        """Return how many were removed for want of room, and how many went to the dead letters, since last asked."""
        counts = self._dropped, self._dead
        self._dropped = self._dead = 0
        return counts

    def unwanted(self, position: int) -> None:
        """Note a notification whose subscriptions were closed after it was sent."""
        self.unreported.setdefault(CLOSED, (0, {}))
        self._positions.setdefault(CLOSED, []).append(position)

    def take(self) -> list[Dropped]:
        """Return what the client is to be told, once."""
        frames = [
            Dropped(
                reason,
                notifications,
                sorted(counts.items()),
                columns.pack(columns.UINT64, self._positions.get(reason, ())),
            )
            for reason, (notifications, counts) in self.unreported.items()
        ]
        self.unreported = {}
        self._positions = {}
        return frames


def dead_letter(client_id: str, entry: OwedNotification, deliveries: int) -> bytes:
    """Return the line for a notification that was delivered so often and never acknowledged."""
    return msgspec.json.encode(
        {
            "client_id": client_id,
            "position": entry.position,
            "reason": MAX_DELIVER,
            "deliveries": deliveries,
            "publisher": entry.run[0],
            "sequence": entry.sequence,
            "instance": entry.run[1],
            "time_us": entry.run[2],
            "subscriptions": columns.unpack(columns.UINT32, entry.numbers),
            "attributes": msgspec.msgpack.decode(entry.payload),
            **({} if entry.facts is None else {"facts": msgspec.structs.asdict(entry.facts)}),
        }
    )
