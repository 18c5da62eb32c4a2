"""A user's current resource usage, as shown by `kittiwake user list`."""

import msgspec


class Usage(msgspec.Struct):
    """Totals over all clients of one user."""

    connections: int = 0
    subscriptions: int = 0
    publications_per_s: float = 0.0
    notifications_per_s: float = 0.0
    held_by: set[str] = msgspec.field(default_factory=set)
    """The names of the role's limits that the user has reached."""
    filter_bytes: int = 0

    def add(self, other: Usage) -> None:
        self.connections += other.connections
        self.subscriptions += other.subscriptions
        self.publications_per_s += other.publications_per_s
        self.notifications_per_s += other.notifications_per_s
        self.filter_bytes += other.filter_bytes
        self.held_by |= other.held_by
