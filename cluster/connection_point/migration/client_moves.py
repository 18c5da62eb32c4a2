"""Starts the moves of clients: those chosen to even out the load, the forwarded ones, and those of a departure.

session                     moved by
durable, persistent MQTT    `session_sender.py`
clean MQTT                  `connection_sender.py`
other SDK clients           themselves, when `client_departure.py` asks them to
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence

from cluster.connection_point.channel import PeerChannel
from cluster.connection_point.journal import Journal
from cluster.connection_point.migration.client_departure import ClientDeparture
from cluster.connection_point.migration.connection_sender import ConnectionSender, is_live
from cluster.connection_point.migration.release import STEP_MS, ConnectionRelease
from cluster.connection_point.rules.divisions import Divisions
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.records import Connection, Session
from cluster.connection_point.state.table import ClientTable
from cluster.messages import ExpectClients
from cluster.wire.sink_queues import consumer_of

UNNOTICED, RESUMES, RECONNECTS = range(3)
"""What a move means to a client: nothing, a reconnect to its session, or a reconnect without one."""
BATCH = 250  # the most clean sessions that a departure moves at once
FOLLOWED_AT_ONCE = 1000  # the most sessions that one call of `follow_sockets` moves
FORWARDED_MS = 1000
"""How long a client is forwarded before its session follows. A device that only reports and sleeps is gone by then."""
PASSES, PASS_MS = 40, 250
"""How often a departure tries to move a clean session before it disconnects the client, and at which interval."""
SPARED_MS = 600_000
"""How long a client that returns here after a disconnect is not disconnected again for the sake of balance."""
COUNT_MS = 10_000
"""The interval of `count_fixed`, which visits all sessions."""


class ClientMoves:
    """Decides whether and how a client can move."""

    def __init__(
        self,
        clock: Clock,
        membership: Membership,
        table: ClientTable,
        channel: PeerChannel,
        journal: Journal,
        divisions: Divisions,
        departure: ClientDeparture,
        release: ConnectionRelease,
        connection_sender: ConnectionSender,
    ) -> None:
        self._clock = clock
        self._membership = membership
        self._table = table
        self._fixed = self._count_due_ms = 0  # the cached result of `count_fixed`, and when it expires
        self._channel = channel
        self._journal = journal
        self._divisions = divisions
        self._departure = departure
        self._release = release
        self._session_sender = departure.session_sender
        self._connection_sender = connection_sender
        self._spared: dict[str, int] = {}
        """When each client was last disconnected for the sake of balance, oldest first."""
        self._to_move: deque[Connection] = deque()
        """The clean MQTT sessions that a departure has yet to try in its current pass."""
        self._passes = self._next_pass_ms = 0  # the passes so far, and when the next may begin
        self._reported_ms = 0  # when the coordinator last got a sign of progress
        self._turn = 0  # chooses the receiving connection point (taker) round-robin

    @property
    def is_busy(self) -> bool:
        """Whether no batch of moves can start now."""
        is_moving = self._session_sender.pending or bool(self._connection_sender.moves) or self._departure.is_closed
        return is_moving or self._membership.recovering or bool(self._journal.waits_for)

    def _connection(self, session: Session) -> Connection | None:
        return None if session.connection is None else self._table.connections[session.connection]

    def disruption(self, session: Session, slot: int) -> int | None:
        """Return what a move to `slot` means to a session's client, or None if it must not move."""
        connection, durable = self._connection(session), session.durable
        if session.greeting is not None or session.was_asked_to_move or session.rules.coming is not None:
            return None  # it is still logging in, moving away or moving in
        if durable is not None and not self._session_sender.can_move(session):
            return None
        if consumer_of(session.client_id):
            return None  # `move_partitions` would undo the move
        if session.is_condition:
            is_dividing = session.client_id in self._divisions.pending or self._divisions.listed(session) is None
            return None if is_dividing else UNNOTICED
        if connection is None:  # a client with a held will is about to return
            return None if session.as_durable.will_hold_s else UNNOTICED
        if connection.full_ms is not None or (durable is None and not is_live(session)):
            return None  # the client is not reading, or is still catching up on earlier publications
        if not connection.is_mqtt:
            # A rule with `warm` would restart, and a durable client that does not reconnect would end.
            return None if durable is not None or session.subscriptions.replays else UNNOTICED
        if self._release.can_follow(connection, slot):
            return UNNOTICED
        if connection.forwarded_by is not None or session.client_id in self._spared:
            return None
        if connection.is_pinned or session.ends_with_connection:  # it would return here, or lose its subscriptions
            return None
        if durable is not None:
            return RESUMES
        return None if session.subscriptions.held else RECONNECTS  # a clean session would lose its subscriptions

    def is_fixed(self, session: Session) -> bool:
        """Return whether this is a clean MQTT subscriber whose socket cannot be passed on (`LoadMeasured.fixed`)."""
        if session.durable is not None or session.connection is None or not session.subscriptions.held:
            return False
        connection = self._table.connections.get(session.connection)
        return connection is not None and connection.is_mqtt and not (connection.is_passable or connection.is_pinned)

    def count_fixed(self) -> int:
        """Return the number of sessions that are `is_fixed`, as of the last COUNT_MS, or 0 without other slices."""
        if self._clock.now_ms >= self._count_due_ms:
            self._count_due_ms = self._clock.now_ms + COUNT_MS
            self._fixed = sum(map(self.is_fixed, self._table.sessions.values())) if self._membership.others else 0
        return self._fixed

    def move(self, sessions: Sequence[Session], slot: int, address: str) -> None:
        """Start moving sessions that may move. `address` is where SDK clients reach `slot`, or ""."""
        returning = []
        for session in sessions:
            connection = self._connection(session)
            if connection is not None and self.disruption(session, slot) != UNNOTICED:
                self._spared[session.client_id] = self._clock.now_ms
                returning.append(connection.address)
            if connection is None or session.durable is not None:
                self._session_sender.move(session, slot)
            elif connection.is_mqtt:
                self._connection_sender.begin(connection, session, slot)
            elif address:
                self._departure.ask(session, address)
        if returning:
            self.announce(slot, returning)

    def move_partitions(self, moves: Iterable[tuple[Session, int]]) -> None:
        """Move partitions of worker groups and sinks. Unlike other durable SDK clients, their readers always return."""
        for session, slot in () if self.is_busy else moves:
            if session.greeting is None and slot in self._membership.others and self._session_sender.can_move(session):
                self._session_sender.move(session, slot)

    def announce(self, slot: int, addresses: list[str]) -> None:
        """Announce reconnects. Otherwise a socket would reach any connection point, and its session would follow."""
        for other in (self._membership.slot, *self._membership.others):
            self._channel.send(other, ExpectClients(slot, [] if other == slot else addresses))

    def follow_sockets(self, forwarded: Iterable[Connection]) -> None:
        """Move the sessions of forwarded MQTT clients to their sockets, because forwarding nearly doubles the work."""
        now_ms, left = self._clock.now_ms, 0 if self.is_busy else FOLLOWED_AT_ONCE
        for connection in forwarded:
            session, slot = connection.session, connection.forwarded_by
            if not left or now_ms - connection.since_ms < FORWARDED_MS:
                break  # `forwarded` is ordered oldest first
            if session is not None and slot is not None and self.disruption(session, slot) == UNNOTICED:
                self._session_sender.move(session, slot)
                left -= 1

    def tick(self) -> None:
        """Expire the protection of spared clients, and continue a departure."""
        now_ms = self._clock.now_ms
        while self._spared and now_ms - self._spared[first := next(iter(self._spared))] > SPARED_MS:
            del self._spared[first]
        if not self._departure.is_leaving or self._membership.recovering:
            self._to_move.clear()
            self._passes = self._next_pass_ms = 0
        else:
            self._move_clean_sessions(now_ms)

    def _move_clean_sessions(self, now_ms: int) -> None:
        """Try each clean MQTT session once per *pass*. A session whose move fails is found again by the next pass."""
        if not self._to_move and not self._connection_sender.moves and now_ms >= self._next_pass_ms:
            for connection in self._table.connections.values():
                if connection.is_mqtt and connection.session and connection.session.durable is None:
                    self._to_move.append(connection)
            self._next_pass_ms, self._reported_ms = now_ms + PASS_MS, now_ms
            self._passes += bool(self._to_move)
            self._turn = self._passes  # each pass starts at another slot
        while self._to_move and len(self._connection_sender.moves) < BATCH:
            self._move_or_disconnect(self._to_move.popleft())
            if now_ms - self._reported_ms > STEP_MS // 4:  # the coordinator takes the request for a sign of progress
                self._reported_ms = now_ms
                self._departure.after_barrier(lambda: None)

    def _move_or_disconnect(self, connection: Connection) -> None:
        session = connection.session
        if session is None or session.greeting is not None:
            return
        takers = [slot for slot in self._membership.others if self._release.can_follow(connection, slot)]
        if self._passes > PASSES or not takers:
            self._connection_sender.begin(connection, session, taker=None)  # disconnects the client
        elif is_live(session):
            self._turn += 1
            self._connection_sender.begin(connection, session, takers[self._turn % len(takers)])
