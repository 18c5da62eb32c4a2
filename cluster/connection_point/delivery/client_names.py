"""Tells exit points the clients' ids, which they write to the matched output; otherwise they know clients by number.

An exit point gets a client's id when the client opens its first subscription, before anything can match that. It gets
all ids again when the lane to it comes up, as it may be a new process.
"""

from __future__ import annotations

from collections.abc import Iterable

from cluster.messages import EXIT_POINT, Instruction, NameClients, Peer, Send

NAMES_PER_MESSAGE = 1000
"""Names in one message."""


class ClientNames:
    """The ids of clients with subscriptions. wanted: whether there is a matched output."""

    def __init__(self, wanted: bool) -> None:
        self._wanted = wanted
        self._names: dict[int, str] = {}
        self._exit_points: set[Peer] = set()
        self._new: list[tuple[int, str]] = []
        self._ended: list[int] = []

    def name(self, client: int, client_id: str) -> None:
        """Take note that a client has a subscription."""
        if self._wanted and client not in self._names:
            self._names[client] = client_id
            self._new.append((client, client_id))

    def end(self, client: int) -> None:
        """Take note that a client has gone; something that matched it may still be on its way."""
        if self._names.pop(client, None) is not None:
            self._ended.append(client)

    def lane_up(self, peer: Peer, out: list[Instruction]) -> None:
        """Send all ids to an exit point whose lane has come up."""
        if self._wanted and peer.layer == EXIT_POINT:
            self._exit_points.add(peer)
            self._send([peer], list(self._names.items()), [], out)

    def lane_down(self, peer: Peer) -> None:
        """Send nothing to an exit point until its lane is up again."""
        self._exit_points.discard(peer)

    def flush(self, out: list[Instruction]) -> None:
        """Send all exit points the ids that are new or have ended."""
        if self._new or self._ended:
            self._send(sorted(self._exit_points), self._new, self._ended, out)
            self._new, self._ended = [], []

    def _send(
        self, peers: Iterable[Peer], names: list[tuple[int, str]], ended: list[int], out: list[Instruction]
    ) -> None:
        messages = [
            NameClients(names[at : at + NAMES_PER_MESSAGE], []) for at in range(0, len(names), NAMES_PER_MESSAGE)
        ]
        if ended:
            messages.append(NameClients([], ended))
        out += [Send(peer, message) for peer in peers for message in messages]
