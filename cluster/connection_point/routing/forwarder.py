"""Batches publications and subscription changes into messages for the access points, preserving their order.

Publications are buffered until the end of the round, and a round of device readings is sent as one run. Changes are
buffered until the end of the event or, while a single client has queued frames, for a few rounds, so thousands of new
subscriptions need only a few dozen messages. Adding one kind first flushes the other kind for the same access point.
"""

from collections import defaultdict

from cluster.connection_point.state.output import Output
from cluster.messages import ChangeSubscriptions, Peer, Publications, Run, Send, SubscriptionChange
from cluster.wire.rounds import packed

MESSAGE_CHANGES = 500
MESSAGE_BYTES = 256 << 10
"""The limits of one message of subscription changes. Each corresponds to about 10 ms of a matcher's work."""
CHANGE_ROUNDS = 4
"""The maximum number of scheduling rounds for which subscription changes are buffered."""

Taken = tuple[Run, bytes, bytes, int]
"""One Publish frame as forwarded: its header (run), lengths and payload, and the payload's original size."""


class Forwarder:
    """The send buffers. An access point's buffer holds either publications or changes, never both."""

    def __init__(self, out: Output) -> None:
        self._out = out
        self.publications: defaultdict[Peer, list[Taken]] = defaultdict(list)
        self.changes: dict[Peer, list[SubscriptionChange]] = {}
        self._change_rounds = 0

    def publish(self, access_point: Peer, taken: Taken) -> None:
        if self.changes:
            self._send_changes(access_point)
        self.publications[access_point].append(taken)

    def change(self, access_point: Peer, changes: list[SubscriptionChange]) -> None:
        self._send_publications(access_point)
        self.changes.setdefault(access_point, []).extend(changes)

    def send(self, access_point: Peer) -> None:
        """Flush the buffer of one access point."""
        self._send_changes(access_point)
        self._send_publications(access_point)

    def send_changes(self) -> None:
        self._change_rounds = 0
        while self.changes:
            self._send_changes(next(iter(self.changes)))

    def send_all(self) -> None:
        self.send_changes()
        self.end_round()

    def end_round(self) -> None:
        """Flush the publications, and the subscription changes if they have waited for CHANGE_ROUNDS rounds."""
        if self.changes:
            self._change_rounds += 1
            if self._change_rounds >= CHANGE_ROUNDS:
                self.send_changes()
        while self.publications:
            self._send_publications(next(iter(self.publications)))

    def discard(self) -> None:
        """Discard all buffers when a recovery starts."""
        self.publications.clear()
        self.changes.clear()

    def _send_publications(self, access_point: Peer) -> None:
        gathered = self.publications.pop(access_point, None)
        if gathered is None:
            return
        if len(gathered) == 1:
            run, lengths, payload, _ = gathered[0]
            message = Publications([run], lengths, payload)
        else:
            runs, all_lengths, payloads, _ = zip(*gathered, strict=True)
            message = Publications(packed(runs), b"".join(all_lengths), b"".join(payloads))
        self._out.append(Send(access_point, message))

    def _send_changes(self, access_point: Peer) -> None:
        changes = self.changes.pop(access_point, [])
        first = size = 0
        for end, change in enumerate(changes, start=1):
            size += change.size
            if end - first == MESSAGE_CHANGES or size >= MESSAGE_BYTES or end == len(changes):
                self._out.append(Send(access_point, ChangeSubscriptions(changes[first:end])))
                first, size = end, 0
