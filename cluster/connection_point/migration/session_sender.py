"""Migrates durable sessions to other connection points (`session_receiver.py`).

    offering   The receiver gets the subscriptions and registers them with the matchers. From then on, both connection
               points persist the session's notifications.
    held       The receiver has confirmed. When all sessions are held, the sender requests a view change that changes
               no slices and serves as a barrier.
    freezing   The view change has ended. All earlier notifications have arrived here, and the receiver gets all later
               ones. The sender stops accepting notifications for the sessions, and persists that decision.
    transfer   The sender releases the clients (`release.py`) and sends each session's data. It includes the watermarks
               of the session's recent publishers, which the receiver uses to drop duplicates.
    (gone)     The receiver has persisted the data, and the coordinator has recorded it as the session's home.

Before freezing, a migration can be cancelled, and a recovery starts a new attempt. Afterwards it always completes: if
either side restarts, the sender starts again from PrepareMove. A session always has exactly one home, which is the
sender until the receiver has persisted all the data. Subscription changes wait for the whole migration.

Sessions move in batches, which are frozen together. The next batch starts when they are gone. In a *departure*, all
sessions must leave, to any receiver. An *optional* move evens out the load: it has one receiver, and may be given up.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import islice

import msgspec

from cluster.connection_point.channel import PeerChannel
from cluster.connection_point.clients.connections import Connections
from cluster.connection_point.durable import deduplication, moving
from cluster.connection_point.durable.recent_publishers import MarksByDigest
from cluster.connection_point.migration.release import STEP_MS, ConnectionRelease, is_subscribing
from cluster.connection_point.past.replays import moved_positions
from cluster.connection_point.rules.rule_resumption import moved_rules
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.counters import Counters
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.records import Connection, Session
from cluster.connection_point.state.resident_sessions import ResidentSessions
from cluster.connection_point.state.table import ClientTable
from cluster.messages import AboutHandover, CancelMove, PrepareMove, TransferSession
from cluster.messages.ids import first_number
from cluster.wire.frames import SESSION_MOVES, Bye
from cluster.wire.sequences import Watermarks
from cluster.wire.sink_queues import consumer_of

RETRY_MS = 1_000
"""The pause before another attempt when no connection point can accept a session."""
NEXT_TICK = 0  # as a retry time, it is always in the past
BATCH = 1000
"""Maximum number of sessions in a batch of a departure. Their clients pause from the freeze until their turn."""
PER_TICK = 250
"""Maximum number of sessions that are offered, and that are handed over, at once. All of them could take seconds."""


@dataclass(slots=True)
class DepartingSession:
    """A durable session that is migrating to another connection point."""

    session: Session
    handover: int
    """The id of the current attempt to migrate the session."""
    receiver: int | None = None
    refused: set[int] = field(default_factory=set)
    """The connection points, by slot, that have refused the session because they are departing too."""
    retry_ms: int | None = NEXT_TICK
    """When to offer the session to its receiver (PrepareMove message); None while the reply is awaited."""
    held: bool = False  # whether the receiver has confirmed the subscriptions
    chosen_ms: int | None = None
    """When an optional move began; None in a departure."""
    on_taken: Callable[[], None] | None = None
    sync_ticket: int | None = None  # see `ConnectionRelease.is_synced`
    keeps_connection: bool = False  # whether an optional move was chosen as one that the client would not notice

    @property
    def is_optional(self) -> bool:
        return self.chosen_ms is not None


class SessionSender:
    """The sending side of durable session migrations. Calls `end` with each session that has migrated."""

    def __init__(
        self,
        clock: Clock,
        membership: Membership,
        table: ClientTable,
        channel: PeerChannel,
        watermarks: Watermarks,
        incarnation: int,
        resident_sessions: ResidentSessions,
        connections: Connections,
        release: ConnectionRelease,
        counters: Counters,
        end: Callable[[Session], None],
    ) -> None:
        self._clock = clock
        self._membership = membership
        self._table = table
        self._channel = channel
        self._watermarks = watermarks
        self._resident_sessions = resident_sessions
        self._journal = resident_sessions.journal
        self._connections = connections
        self._release = release
        self._counters = counters
        self._end = end
        self._last_attempt = first_number(incarnation)
        self._batch: dict[str, DepartingSession] = {}  # by client id
        self._addresses: list[str] = []  # where SDK clients are redirected
        self._to_transfer: deque[DepartingSession] = deque()
        """The frozen sessions whose data is still to be sent."""
        self._is_in_barrier = False
        """Whether a barrier is running that began after the receivers had confirmed every session."""
        self._is_freezing = False  # the batch is frozen in memory, and can no longer be cancelled
        self._may_transfer = False  # the freeze is on disk too
        channel.on_restart.append(self._start_over)

    @property
    def pending(self) -> bool:
        return bool(self._batch)

    @property
    def all_held(self) -> bool:
        """Whether the receivers have confirmed all sessions' subscriptions, so that the cutover can begin."""
        if self._is_freezing:
            return False
        return bool(self._batch) and all(move.held for move in self._batch.values())

    def moves(self, session: Session) -> bool:
        """Return whether this session is migrating, so that its subscriptions must not change."""
        return session.durable is not None and session.client_id in self._batch

    def _mqtt_connection(self, session: Session) -> Connection | None:
        connection = None if session.connection is None else self._table.connections[session.connection]
        return connection if connection is not None and connection.is_mqtt else None

    def can_move(self, session: Session) -> bool:
        """Return whether a session is at home here, and its MQTT client waits neither to log in nor to subscribe."""
        connection, durable = self._mqtt_connection(session), session.as_durable
        if connection is not None and (session.greeting is not None or is_subscribing(connection)):
            return False
        return durable.is_known_here and self._resident_sessions.find(session.client_id) is durable

    def restore(self) -> None:
        """After a restart, resume migrating the sessions that had already stopped queueing notifications here."""
        for client_id in self._resident_sessions.client_ids:
            durable = self._resident_sessions.find(client_id)
            assert durable is not None, "just listed"
            if durable.frozen_to is not None:
                self._is_freezing = self._may_transfer = True
                self._add(self._table.sessions[durable.number]).receiver = durable.frozen_to
                if durable.mqtt is not None and durable.mqtt.will is not None:
                    # The device may be connected at the receiver, and the crash may have lost `will_hold_s`.
                    durable.mqtt.will_hold_s = max(durable.mqtt.will_hold_s, STEP_MS // 1000)
        self._keep_marks()  # earlier releases did not store them

    def _keep_marks(self) -> None:
        """Store with each session its *marks*: the last sequence that it has received from each recent publisher."""
        sessions = [move.session.as_durable for move in self._batch.values()]
        marks = MarksByDigest(self._watermarks, [one.publishers for one in sessions if one.marks is None])
        for durable in sessions:
            deduplication.keep_marks(durable, marks.of(durable.publishers))

    def move(self, session: Session, receiver: int) -> None:
        """Add a session to a batch that is not frozen."""
        move, self._addresses = self._add(session), []
        move.receiver, move.chosen_ms = receiver, self._clock.now_ms
        connection = self._mqtt_connection(session)
        move.keeps_connection = connection is not None and self._release.can_follow(connection, receiver)
        if len(self._batch) <= PER_TICK:  # `tick` offers the others
            self._offer(move)

    def when_taken(self, client_id: str, action: Callable[[], None]) -> None:
        """Call `action` once a frozen session has arrived at its receiver."""
        self._batch[client_id].on_taken = action

    def begin(self, addresses: list[str]) -> None:
        """Start the next batch of a departure. SDK clients are later redirected to one of `addresses`."""
        self._addresses = addresses
        if self._is_freezing or len(self._batch) >= min(BATCH, len(self._resident_sessions)):
            return
        new = (self._table.sessions[one.number] for one in self._resident_sessions if one.client_id not in self._batch)
        for index, session in enumerate(list(islice(filter(self.can_move, new), BATCH - len(self._batch)))):
            move = self._add(session)
            if index < PER_TICK:  # `tick` offers the others
                self._offer(move)

    def stay(self) -> None:
        """Cancel all session migrations, unless the cutover (freeze) has begun."""
        if self._is_freezing:
            return
        moves, self._batch = self._batch, {}
        for move in moves.values():
            move.session.given = None
            self._send_cancel(move)
        self._is_in_barrier = False

    def ended(self, session: Session) -> None:
        """Stop migrating a session that has ended or stays. A receiver that has not got its data drops its copy."""
        move, session.given = self._batch.pop(session.client_id, None), None
        if move is not None:
            self._send_cancel(move)
        if not self._batch:
            self._is_freezing = self._may_transfer = self._is_in_barrier = False
            self._to_transfer.clear()

    def _send_cancel(self, move: DepartingSession) -> None:
        if move.receiver is not None:
            self._channel.send(move.receiver, CancelMove(move.handover, move.session.client_id))

    def _add(self, session: Session) -> DepartingSession:
        self._last_attempt += 1
        self._is_in_barrier = False
        session.given = []  # starts recording what its shared subscriptions receive
        move = self._batch[session.client_id] = DepartingSession(session, self._last_attempt)
        return move

    def _offer(self, move: DepartingSession) -> None:
        """Send the session's subscriptions to its receiver, choosing a receiver if it has none."""
        self._is_in_barrier = False
        durable = move.session.as_durable
        if move.receiver is None:
            slots = [slot for slot in self._membership.others if slot not in move.refused]
            if (connection := self._mqtt_connection(move.session)) is not None:
                slots = [slot for slot in slots if self._release.can_follow(connection, slot)] or slots
            if not slots:
                move.refused.clear()  # retry later: a connection point may join, or cancel its departure
                move.retry_ms = self._clock.now_ms + RETRY_MS
                return
            move.receiver = slots[move.handover % len(slots)]
        subscriptions = [(number, *held.encoded()) for number, held in sorted(durable.subscriptions.items())]
        move.held, move.retry_ms = False, None
        login = move.session.guest
        guest = None if login is None else (login.role, login.source, login.terms)
        after, context, frozen = moving.position_after_move(durable), dict(durable.context), self._may_transfer
        message = PrepareMove(move.handover, durable.client_id, frozen, after, subscriptions, context, guest)
        self._channel.send(move.receiver, message)

    def _transfer(self, move: DepartingSession) -> None:
        """Release the session's client, and send its stored data to the connection point that takes it over."""
        assert move.receiver is not None, "a frozen session without a receiver"
        if (connection := self._mqtt_connection(move.session)) is not None:
            if is_subscribing(connection):  # the change was on its way, and would wait for the end of the migration
                self._release.disconnect(connection)
            elif not self._release.make_quiet(connection):
                self._to_transfer.append(move)
                return
            elif self._release.can_follow(connection, move.receiver):
                self._release.relocate(connection, move.receiver)
            else:
                self._release.disconnect(connection)
        elif move.session.connection is not None:
            address = next((one for one in self._addresses if one), "")
            code = "redirect" if address or move.session.is_condition else "unavailable"
            bye = Bye(code, SESSION_MOVES, address)
            self._connections.refuse(self._table.connections[move.session.connection], bye)
        durable, brings_socket = move.session.as_durable, connection is not None and connection.is_relocating
        has_will = durable.mqtt is not None and durable.mqtt.will is not None
        if has_will and not brings_socket and not self._release.is_synced(move):  # the will goes to another log
            self._to_transfer.append(move)
            return
        state, deliveries, entries = moving.export(durable)
        assert durable.marks is not None, "a session is handed over before it is frozen"
        marks = MarksByDigest(durable.marks, [durable.publishers]).of(durable.publishers)
        encoded = msgspec.msgpack.encode(entries)
        rule_states, replays = moved_rules(move.session), moved_positions(move.session)
        away_ms = None
        if durable.detached_ms is not None and not durable.will_hold_s:
            away_ms = self._clock.now_ms - durable.detached_ms
        message = TransferSession(
            handover=move.handover,
            client_id=durable.client_id,
            state=state,
            deliveries=deliveries,
            entries=encoded,
            marks=marks,
            rule_states=rule_states,
            replays=replays,
            brings_socket=brings_socket,
            given=move.session.given or [],
            away_ms=away_ms,
        )
        self._channel.send(move.receiver, message)

    def _start_over(self, slot: int) -> None:
        """Repeat the migrations to a connection point that has been restarted."""
        for move in self._batch.values():
            if move.receiver == slot and (self._may_transfer or not move.held):
                move.retry_ms = NEXT_TICK

    def _new_attempt(self, move: DepartingSession, receiver: int | None = None) -> None:
        """Cancel the current attempt, and schedule another. Without a `receiver`, `_offer` chooses one."""
        self._send_cancel(move)
        self._last_attempt += 1
        move.handover, move.receiver, move.held, move.retry_ms = self._last_attempt, receiver, False, NEXT_TICK

    def received(self, sender: int, answer: AboutHandover) -> None:
        """Handle a receiver's reply. If the reply belongs to an abandoned attempt, cancel that attempt."""
        move = self._batch.get(answer.client_id)
        if move is None or move.handover != answer.handover:
            # After the freeze, only the receiver has the newer notifications, so its copy must not be cancelled.
            has_only_copy = move is not None and self._is_freezing and sender == move.receiver
            if answer.word in ("held", "refused") and not has_only_copy:
                self._channel.send(sender, CancelMove(answer.handover, answer.client_id))
            return
        if sender != move.receiver:
            return
        match answer.word:
            case "busy":
                move.retry_ms = self._clock.now_ms + RETRY_MS
            case "held" if not move.held:
                move.held, move.retry_ms = True, None
                if self._may_transfer:
                    self._transfer(move)
            case "refused" if not self._is_freezing and move.is_optional:
                self.ended(move.session)
            case "refused" if not self._is_freezing:
                move.refused.add(sender)
                self._new_attempt(move)
                self._offer(move)
            case "unknown" if self._may_transfer and move.held:  # the receiver has no copy for this attempt
                self._offer(move)
            case "taken":
                move.receiver = None  # there is nothing to cancel
                self._counters["clients_moved"] += 1
                self._end(move.session)
                if move.on_taken is not None:
                    move.on_taken()
            case _:
                pass

    def begin_barrier(self) -> None:
        self._is_in_barrier = self.all_held

    def cancel_barrier(self) -> None:
        self._is_in_barrier = False

    def recover(self) -> None:
        """Start a new attempt for each session that is not frozen, so that its receiver discards the copy.

        The copy may have a publication without an earlier one, which was on its way here and is now lost. The receiver
        would drop the retransmission of the earlier one as a duplicate.
        """
        self._is_in_barrier = False
        for move in () if self._is_freezing else self._batch.values():
            self._new_attempt(move, move.receiver)

    def complete_barrier(self) -> None:
        """Freeze the batch, if its receivers had confirmed all sessions before the barrier began."""
        if not self._is_in_barrier or not self.all_held:
            return
        self._is_in_barrier = False
        for move in [one for one in self._batch.values() if not self._may_freeze(one)]:
            self.ended(move.session)
        if not self._batch:
            return
        self._is_freezing = True
        self._keep_marks()
        for move in self._batch.values():
            if (connection := self._mqtt_connection(move.session)) is not None:
                self._release.suspend(connection)
            assert move.receiver is not None, "held by nobody"
            moving.freeze(move.session.as_durable, move.receiver)
        self._journal.then(partial(self._start_transfers, list(self._batch.values())))

    def _may_freeze(self, move: DepartingSession) -> bool:
        session, connection = move.session, self._mqtt_connection(move.session)
        assert move.receiver is not None, "held by nobody"
        if move.keeps_connection and connection is not None and not self._release.can_follow(connection, move.receiver):
            return False  # it has reconnected meanwhile, with TLS or through another machine
        has_sdk_client = session.connection is not None and not (session.is_condition or connection)
        # An SDK client is disconnected for a departure, but not merely to even out the load.
        if consumer_of(session.client_id) and moving.can_spare_reader(session.as_durable):
            has_sdk_client = False
        return self.can_move(session) and not (has_sdk_client and move.is_optional)

    def _start_transfers(self, batch: list[DepartingSession]) -> None:
        """Start sending the sessions to their new connection points, now that the decision to do so is on disk."""
        if not any(self._batch.get(move.session.client_id) is move for move in batch):
            return  # they have all ended, and another batch may have begun
        self._may_transfer = True
        for move in self._batch.values():
            move.session.as_durable.frozen = True
        self._to_transfer = deque(self._batch.values())
        self._transfer_some()

    def _transfer_some(self) -> None:
        for _ in range(min(len(self._to_transfer), PER_TICK)):
            move = self._to_transfer.popleft()
            # A session that is being offered again is sent when its receiver confirms that.
            if self._batch.get(move.session.client_id) is move and move.held:
                self._transfer(move)

    def tick(self, now_ms: int) -> None:
        """Start the migration attempts that are due, and replace receivers that have left the cluster."""
        if not self._batch or self._membership.recovering or self._membership.view is None:
            return
        self._transfer_some()
        members = {None, *self._membership.view.connection_points}  # None stands for a receiver not yet chosen
        offers_left = PER_TICK
        for move in list(self._batch.values()):
            may_give_up = move.is_optional and not self._is_freezing
            if may_give_up and (move.receiver not in members or now_ms - (move.chosen_ms or now_ms) > STEP_MS):
                self.ended(move.session)
                continue
            if self._may_transfer and move.receiver is not None and move.receiver not in members:
                # It could leave only after passing the session on, so a crash has lost its reply.
                self.received(move.receiver, AboutHandover(move.handover, move.session.client_id, "taken"))
                continue
            if not self._is_freezing and move.receiver not in members:
                move.receiver = None  # it has left, so there is nothing to cancel
                self._new_attempt(move)
            if offers_left and move.retry_ms is not None and now_ms >= move.retry_ms:
                offers_left -= 1
                self._offer(move)
