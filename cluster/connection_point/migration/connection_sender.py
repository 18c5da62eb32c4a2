"""Moves MQTT clients with clean sessions to other connection points, without disconnecting them.

This connection point is the *donor*, and the one that receives a client is the *taker*. A move has four stages:

    offered    The taker opens a session with the same subscriptions, and buffers its notifications.
    flushing   The taker has confirmed. After the next view change, it has every notification that is not here yet.
    ready      The connection is suspended (`release.py`).
    sent       It became quiet, and its socket has left with the unsent notifications and the state of the rules.

If the socket cannot be passed, the client is *draining* until its queue is empty, and is then disconnected.

Until the socket leaves, any failure or change of the subscriptions cancels the move, and the client just stays.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Literal

import msgspec

from cluster.connection_point.channel import PeerChannel
from cluster.connection_point.migration.client_departure import ClientDeparture
from cluster.connection_point.migration.moved_login import MovedLogin
from cluster.connection_point.migration.release import STEP_MS, ConnectionRelease, backlog_of
from cluster.connection_point.migration.rule_moves import moved_rules
from cluster.connection_point.queue.chunk import Chunk
from cluster.connection_point.rules.lifetimes import Lifetimes
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.counters import Counters
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.overlap import Overlap
from cluster.connection_point.state.records import Connection, Session
from cluster.connection_point.state.replay import NEVER_US
from cluster.messages.handover import AboutOffer, OfferClient, SharedMatch
from cluster.wire.frames import Subscribe
from cluster.wire.sequences import Watermarks

EARLIER_MAX = 10_000
"""How many of the most recently active publishers have their watermarks sent with a batch of subscribers."""


class Offer(msgspec.Struct, array_like=True):
    """What the taker needs to open the session."""

    login: MovedLogin
    subscriptions: list[Subscribe]
    earlier_in: int = 0
    """The number of the offer that has `earlier`, because all offers of a round share it. 0 if none is needed."""
    earlier: list[tuple[str, int, int]] = []
    """(publisher, instance, last sequence) of what the donor received before the move, which a recovery may repeat."""


class CleanSession(msgspec.Struct, array_like=True):
    """The session state that is sent with the socket."""

    offer: tuple[int, int]
    """The donor's slot, and its number for the move."""
    unsent: list[Chunk]
    marks: list[tuple[str, int, int]]  # the last publications queued at the donor: (publisher, instance, sequence)
    rules: bytes  # from `moved_rules`
    given: list[SharedMatch]  # what the shared subscriptions have received since the offer


@dataclass(slots=True)
class _Move:
    connection: Connection
    session: Session
    taker: int | None
    """None if the client will be disconnected."""
    since_ms: int
    changes: list[int]
    """The latest change number of each subscription when the move began."""
    stage: Literal["offered", "flushing", "draining", "ready", "sent"]


def _changes(session: Session) -> list[int]:
    return [held.change for held in session.subscriptions.held.values()]


def is_live(session: Session) -> bool:
    """Return whether a session's subscriptions need neither retained nor stored publications any more."""
    own = session.subscriptions
    is_replaying = any(one.is_behind or one.cursor.before_us != NEVER_US for one in own.replays.values())
    return not (is_replaying or own.serving)


class ConnectionSender:
    """The donor's side of the moves of clean MQTT sessions."""

    def __init__(
        self,
        clock: Clock,
        membership: Membership,
        counters: Counters,
        channel: PeerChannel,
        departure: ClientDeparture,
        release: ConnectionRelease,
        lifetimes: Lifetimes,
        watermarks: Watermarks,
    ) -> None:
        self._clock = clock
        self._membership = membership
        self._counters = counters
        self._channel = channel
        self._departure = departure
        self._release = release
        self._lifetimes = lifetimes
        self._watermarks = watermarks
        self._last_number = 0
        self._earlier_in: dict[tuple[int, int], int] = {}
        """`Offer.earlier_in` in this round, by the taker and the `id` of the session's `Overlap.earlier`."""
        self.moves: dict[int, _Move] = {}

    def begin(self, connection: Connection, session: Session, taker: int | None) -> None:
        """Start moving a client. Without a taker that its socket can reach, it is drained and disconnected."""
        self._last_number += 1
        move = _Move(connection, session, None, self._clock.now_ms, _changes(session), stage="draining")
        self.moves[self._last_number] = move
        protocol = connection.endpoint.mqtt
        if taker is None or protocol is None or not self._release.can_follow(connection, taker):
            return
        move.taker, move.stage = taker, "offered"
        session.overlap = session.overlap or Overlap()
        session.overlap.marks.since_ms = None  # restarts the expiry of the marks from an earlier move
        session.given = []  # starts recording what its shared subscriptions receive
        subscriptions = [
            msgspec.structs.replace(frame, filter=text)
            for frame in protocol.subscriptions()
            if (text := self._lifetimes.continued(session, frame.number, frame.filter))
        ]
        offer = Offer(MovedLogin.of(connection, protocol.login.hello_again()), subscriptions)
        # The watermarks of this connection point may be ahead of a session that has its own marks.
        inherited = session.overlap.earlier if session.has_moved_here else None
        if subscriptions:
            offer.earlier_in = self._earlier_in.setdefault((taker, id(inherited)), self._last_number)
        if offer.earlier_in == self._last_number:  # the first offer of its kind in this round carries the watermarks
            earlier = self._watermarks.latest(EARLIER_MAX) if inherited is None else inherited.items()
            offer.earlier = [(*origin, upto) for origin, upto in earlier]
        self._channel.send(taker, OfferClient(self._last_number, msgspec.msgpack.encode(offer)))

    def received(self, answer: AboutOffer) -> None:
        move = self.moves.get(answer.number)
        if move is None:
            return
        if not answer.is_held:
            self._end(answer.number)
        elif move.changes:  # only a client with subscriptions has notifications in flight
            move.stage = "flushing"
            self._departure.after_barrier(partial(setattr, move, "stage", "ready"))
        else:
            move.stage = "ready"

    def step(self) -> None:
        """Release the connections that have become quiet, and cancel the moves that cannot succeed."""
        self._earlier_in.clear()
        for number, move in list(self.moves.items()):
            connection, session = move.connection, move.session
            is_late = self._clock.now_ms - move.since_ms >= STEP_MS
            if move.stage == "draining" and (is_late or not backlog_of(connection)):
                move.stage = "ready"  # not earlier, because a suspended connection takes no acknowledgements
            if (is_late and move.taker is not None) or (move.stage != "sent" and connection.session is not session):
                self._end(number)
            elif move.stage != "ready" or not self._release.make_quiet(connection):
                pass  # the move waits for the taker, the view change or the client
            elif move.taker is None:
                self._release.disconnect(connection)
                self._end(number)
            elif move.changes != _changes(session) or move.taker not in self._membership.others:
                self._end(number)
            elif is_live(session):
                self._send(number, move, move.taker)

    def _send(self, number: int, move: _Move, taker: int) -> None:
        session = move.session
        assert session.overlap is not None, "nothing has recorded the notifications since the offer"
        tables = [session.overlap.marks, *(replay.marks for replay in session.subscriptions.replays.values())]
        marks = [(*origin, upto) for table in tables for origin, upto in table.items()]
        unsent = session.outbox.waiting()
        unsent = unsent if session.guard is None else list(map(session.guard.admitted, unsent))
        state = CleanSession((self._membership.slot, number), unsent, marks, moved_rules(session), session.given or [])
        move.stage, move.since_ms = "sent", self._clock.now_ms
        self._counters["clients_moved"] += 1
        self._release.relocate(move.connection, taker, msgspec.msgpack.encode(state))

    def cancel(self) -> None:
        """Cancel the moves whose socket is still here. In a recovery, the taker's buffer may miss retransmissions."""
        for number in [number for number, move in self.moves.items() if move.stage != "sent"]:
            self._end(number)

    def _end(self, number: int) -> None:
        move = self.moves.pop(number)
        self._earlier_in.clear()  # `step` is not called after the last move
        if move.taker is not None and move.stage != "sent":
            self._channel.send(move.taker, OfferClient(number, b""))  # an empty offer withdraws the earlier one
        if move.connection.session is move.session:
            self._release.resume(move.connection)
            move.session.given = None
            if not move.session.has_moved_here:
                move.session.overlap = None
        self._departure.schedule_check()
