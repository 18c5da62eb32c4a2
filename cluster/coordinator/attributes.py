"""Passes the request for the attributes of recent publications from connection points to the matchers.

Connection points ask for clients that want to know whether a filter can match what is published.
"""

from __future__ import annotations

import msgspec

from cluster.coordinator.shared import SharedState
from cluster.language.fitting import Seen
from cluster.messages import AskSeen, Peer, SeenLately, Send


class AttributeQuestions:
    """Asks one matcher of each copy, as each copy sees other publications, and adds up the answers.

    _waiting: the connection points that have asked. If an answer is lost, with a matcher or in a crash of the
              coordinator, they ask again.
    """

    def __init__(self, shared: SharedState) -> None:
        self._shared = shared
        self._waiting: dict[Peer, None] = {}
        self._asked: list[Peer] = []
        self._answers: dict[Peer, SeenLately] = {}

    def take(self, peer: Peer, message: AskSeen | SeenLately) -> None:
        """Pass a request to the matchers, or the last answer to the connection points that wait for it."""
        if isinstance(message, AskSeen):
            self._ask(peer, message)
        elif self._waiting:
            self._answers[peer] = message
            if all(one in self._answers for one in self._asked):
                self._answer()

    def _ask(self, connection_point: Peer, message: AskSeen) -> None:
        shared, view = self._shared, self._shared.in_force
        # After a start the matchers of the view may not have joined yet.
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
