"""Collects the attributes of recent publications from the matchers, on behalf of connection points.

Connection points use the result to check whether a client's filter can match current traffic.
"""

import msgspec

from cluster.coordinator.shared import SharedState
from cluster.language.fitting import Seen
from cluster.messages import AskSeen, Peer, SeenLately, Send


class AttributeQueries:
    """Queries the matchers for the attributes of recent publications, and merges their replies.

    One matcher of each replica set is asked. If a crash loses a reply, the connection point repeats its request.
    """

    def __init__(self, shared: SharedState) -> None:
        self._shared = shared
        self._waiting: dict[Peer, None] = {}  # the connection points that await the result
        self._asked: list[Peer] = []  # the matchers that were queried
        self._answers: dict[Peer, SeenLately] = {}

    def handle(self, peer: Peer, message: AskSeen | SeenLately) -> None:
        """Handle a connection point's query for recently published attributes, or a matcher's reply to it."""
        if isinstance(message, AskSeen):
            self._ask(peer, message)
        elif self._waiting:
            self._answers[peer] = message
            if all(one in self._answers for one in self._asked):
                self._answer()

    def _ask(self, connection_point: Peer, message: AskSeen) -> None:
        shared, view = self._shared, self._shared.current_view
        # After a restart, some matchers of the view may not have joined yet.
        joined = ([one for one in view.copies[index].peers if shared.records[one].join] for index in view.serving)
        self._asked = [peers[0] for peers in joined if peers]
        if self._asked:
            self._waiting[connection_point] = None
            shared.out += [Send(one, message) for one in self._asked]

    def _answer(self) -> None:
        total = Seen()
        for one in self._asked:
            total.join(msgspec.msgpack.decode(self._answers[one].seen, type=Seen))
        message = SeenLately(msgspec.msgpack.encode(total))
        self._shared.out += [Send(one, message) for one in self._waiting if one in self._shared.records]
        self._waiting, self._answers = {}, {}
