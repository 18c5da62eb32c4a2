"""Sends the exit points the client id of each session number.

The exit points need the ids for the matched output, their on-disk log of matches. An id is sent when the client opens
its first subscription, before any publication can match. All ids are sent again when the lane to an exit point comes
up, because the exit point may have restarted. So are the subscriptions that use the output as their queue.
"""

from collections.abc import Iterable
from itertools import batched

from cluster.messages import EXIT_POINT, Instruction, NameClients, Peer, Send

NAMES_PER_MESSAGE = 1000


class ClientNames:
    """The ids of the clients that have subscribed. They are sent only if the log of matches is enabled (`wanted`)."""

    def __init__(self, wanted: bool) -> None:
        self._wanted = wanted
        self._names: dict[int, str] = {}
        self._exit_points: set[Peer] = set()  # those whose lane is up
        self._new: list[tuple[int, str]] = []  # this and `_ended` are the changes since the last `flush`
        self._ended: list[int] = []
        self._queues: frozenset[int] = frozenset()
        self._changes = 0  # the version of `_queues`: the value of `changes` with which it was last sent

    def name(self, client: int, client_id: str) -> None:
        """Register the id of a client that opens a subscription."""
        if self._wanted and client not in self._names:
            self._names[client] = client_id
            self._new.append((client, client_id))

    def end(self, client: int) -> None:
        """Unregister a client whose session has ended. Its last matches may still be in flight."""
        if self._names.pop(client, None) is not None:
            self._ended.append(client)

    def lane_up(self, peer: Peer, out: list[Instruction]) -> None:
        """Send all client ids to an exit point whose link (lane) has come up."""
        if self._wanted and peer.layer == EXIT_POINT:
            self._exit_points.add(peer)
            self._send([peer], list(self._names.items()), [], out)
            if self._queues:
                out.append(Send(peer, NameClients([], [], self._queues)))

    def lane_down(self, peer: Peer) -> None:
        """Stop sending to an exit point until the link (lane) to it is up again."""
        self._exit_points.discard(peer)

    def flush(self, out: list[Instruction], queues: Iterable[int] = (), changes: int = 0) -> None:
        """Send the ids that were registered or unregistered since the last call to all exit points.

        Args:
            queues: The ids of the subscriptions that use the output as their queue. They are sent if `changes` is new.
        """
        if self._new or self._ended:
            self._send(sorted(self._exit_points), self._new, self._ended, out)
            self._new, self._ended = [], []
        if changes != self._changes:
            self._queues, self._changes = frozenset(queues), changes
            out += [Send(peer, NameClients([], [], self._queues)) for peer in sorted(self._exit_points)]

    def _send(
        self, peers: Iterable[Peer], names: list[tuple[int, str]], ended: list[int], out: list[Instruction]
    ) -> None:
        messages = [NameClients(list(batch), []) for batch in batched(names, NAMES_PER_MESSAGE)]
        if ended:
            messages.append(NameClients([], ended))
        out += [Send(peer, message) for peer in peers for message in messages]
