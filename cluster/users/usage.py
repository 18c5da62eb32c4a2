"""What a user uses of the cluster at the moment, as `kittiwake user list` shows it."""

from __future__ import annotations

import msgspec


class Usage(msgspec.Struct):
    """Sums over the clients of one user. held_by: the limits that it has reached, named as in its role."""

    connections: int = 0
    subscriptions: int = 0
    publications_per_s: float = 0.0
    notifications_per_s: float = 0.0
    held_by: set[str] = msgspec.field(default_factory=set)
    filter_bytes: int = 0

    def add(self, other: Usage) -> None:
        """Count further clients of the same user."""
        self.connections += other.connections
        self.subscriptions += other.subscriptions
        self.publications_per_s += other.publications_per_s
        self.notifications_per_s += other.notifications_per_s
        self.filter_bytes += other.filter_bytes
        self.held_by |= other.held_by
