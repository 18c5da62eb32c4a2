"""Tracks the keys whose retained message a connection can replace without asking the other connection points.

Most keys have one writer: a device retains its own topic, and a condition its own alarms. A key becomes *exclusive* to
a connection when its claim (`replacing.py`) completes, if no peer had a message under the key, and no other claim on it
has overlapped. No peer can then get such a message before this connection point has answered its FindKeys.
That request ends the exclusivity, as a write invalidates an exclusive line in a processor's cache. So do a local claim
of another connection, a recovery and a change of the peers. Nothing is stored, because forgetting a key is safe.

The key belongs to a connection, not to a publisher. A publisher that has reconnected may have left an earlier
publication at a peer, which only the full protocol finds.
"""

from collections import Counter, OrderedDict
from collections.abc import Collection, Container, Iterable


class ExclusiveKeys:
    """Follows one connection point's claims. Their `connection` is None if they cannot make a key exclusive."""

    def __init__(self) -> None:
        self.claimed: Counter[str] = Counter()
        """The number of incomplete local claims on each key."""
        self._connections: OrderedDict[str, int] = OrderedDict()  # by exclusive key, least recently claimed first
        self._uncontended: set[str] = set()  # the keys of incomplete claims that no other claim has overlapped so far

    def belong_to(self, keys: Iterable[str], connection: int | None) -> bool:
        return connection is not None and all(self._connections.get(key) == connection for key in keys)

    def begin(self, keys: Collection[str], connection: int | None) -> None:
        if not self.belong_to(keys, connection):
            self.revoke(keys)
            self._uncontended.update(key for key in keys if key not in self.claimed)
        self.claimed.update(iter(keys))

    def complete(self, keys: Iterable[str], won: Container[str], connection: int | None, limit: int) -> None:
        """End a claim that has given versions to the keys `won`, and keep at most `limit` exclusive keys."""
        for key in keys:
            if others := self.claimed.pop(key) - 1:
                self.claimed[key] = others
            if key in self._connections:
                self._connections.move_to_end(key)
            elif key in self._uncontended and key in won and connection is not None:
                self._connections[key] = connection
            self._uncontended.discard(key)
        while len(self._connections) > limit:
            self._connections.popitem(last=False)

    def revoke(self, keys: Iterable[str]) -> None:
        for key in keys:
            self._connections.pop(key, None)
            self._uncontended.discard(key)

    def revoke_all(self) -> None:
        self._connections.clear()
        self._uncontended.clear()
