"""Sends publications and changes of subscriptions to access points, many in one message, in the order they came.

Publications are gathered until the end of the round, changes until the end of the event. So a client that opens
thousands of subscriptions costs a few dozen messages, and not one for each. Before a change is added, the publications
gathered for the same access point are sent, and the other way round: so a client's publications and changes keep their
order.
"""

from __future__ import annotations

from collections import defaultdict

from cluster.connection_point.state.output import Output
from cluster.messages import ChangeSubscriptions, Peer, Publications, Run, Send, SubscriptionChange

MESSAGE_CHANGES = 500
MESSAGE_BYTES = 256 << 10
"""A message is full with so many changes or bytes of normal forms; a matcher takes some ten milliseconds for either."""

Taken = tuple[Run, bytes, bytes]
"""Publications of one frame: their run, lengths and payload."""


class Forwarder:
    """Gathers messages. For each access point it holds publications or changes, never both."""

    def __init__(self, out: Output) -> None:
        self._out = out
        self._publications: defaultdict[Peer, list[Taken]] = defaultdict(list)
        self._changes: dict[Peer, list[SubscriptionChange]] = {}

    def __bool__(self) -> bool:
        return bool(self._publications or self._changes)

    def publish(self, access_point: Peer, taken: Taken) -> None:
        """Send these publications to the access point with the next message."""
        if self._changes:
            self._send_changes(access_point)
        self._publications[access_point].append(taken)

    def change(self, access_point: Peer, changes: list[SubscriptionChange]) -> None:
        """Send these changes to the access point with the next message."""
        self._send_publications(access_point)
        self._changes.setdefault(access_point, []).extend(changes)

    def send(self, access_point: Peer) -> None:
        """Send what was gathered for this access point."""
        self._send_changes(access_point)
        self._send_publications(access_point)

    def send_changes(self) -> None:
        """Send all changes that were gathered."""
        for access_point in list(self._changes):
            self._send_changes(access_point)

    def send_all(self) -> None:
        """Send everything that was gathered."""
        for access_point in [*self._changes, *self._publications]:
            self.send(access_point)

    def discard(self) -> None:
        """Throw away what was gathered, as a recovery begins."""
        self._publications.clear()
        self._changes.clear()

    def _send_publications(self, access_point: Peer) -> None:
        gathered = self._publications.pop(access_point, None)
        if gathered is None:
            return
        if len(gathered) == 1:
            run, lengths, payload = gathered[0]
            message = Publications([run], lengths, payload)
        else:
            runs, all_lengths, payloads = zip(*gathered, strict=True)
            message = Publications(list(runs), b"".join(all_lengths), b"".join(payloads))
        self._out.append(Send(access_point, message))

    def _send_changes(self, access_point: Peer) -> None:
        changes = self._changes.pop(access_point, [])
        first = size = 0
        for end, change in enumerate(changes, start=1):
            size += change.size
            if end - first == MESSAGE_CHANGES or size >= MESSAGE_BYTES or end == len(changes):
                self._out.append(Send(access_point, ChangeSubscriptions(changes[first:end])))
                first, size = end, 0
