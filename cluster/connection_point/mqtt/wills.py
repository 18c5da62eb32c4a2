"""Owns every will at a connection point. `will.py` names the states, and says where a will is during a move.

The other parts report what has happened to a connection or a session, and ask whether a session `awaits_return`.
Nothing else writes a will to disk, begins or ends its hold, or publishes it.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from functools import partial

from msgspec.msgpack import decode
from msgspec.structs import replace

from cluster.connection_point.clients.login_order import LoginOrder
from cluster.connection_point.clients.notice_board import NoticeBoard
from cluster.connection_point.clients.refusal_log import RefusalLog
from cluster.connection_point.journal import Journal, Recovered
from cluster.connection_point.mqtt.detached_publishers import DetachedPublishers
from cluster.connection_point.mqtt.will import State, Will
from cluster.connection_point.mqtt.will_copies import WillCopies
from cluster.connection_point.mqtt.will_holds import WillHolds
from cluster.connection_point.mqtt.will_watch import WillWatch
from cluster.connection_point.notes import WillNote, remove_note, save_note, stored_notes
from cluster.connection_point.publishing.finished_publishers import FinishedPublishers
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.counters import Counters, decrement
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Connection, Session
from cluster.messages import Log, RestoreWill
from cluster.messages.handover import Ending
from cluster.messages.sessions import LoginNotice
from cluster.mqtt.publishing import digest_of_will
from cluster.users.gate import Gate, LoggedIn
from cluster.users.names import owner_of
from cluster.users.permission import Permission
from cluster.wire.mqtt_state import DetachedPublication, MqttState, login_time_of

TICK_MS = 50
"""Added to every will delay, because the clock may be one tick behind and a will must never be published early."""
EXPLAIN_MS = 10_000  # a hold that lasts this long is explained in the log
AT_ONCE = 2000
"""Maximum number of held wills that are published in one second."""

Action = Callable[[], None]


class Wills:
    def __init__(
        self,
        clock: Clock,
        out: Output,
        gate: Gate,
        journal: Journal,
        order: LoginOrder,
        board: NoticeBoard,
        watch: WillWatch,
        holds: WillHolds,
        copies: WillCopies,
        publishers: DetachedPublishers,
        finished: FinishedPublishers,
        counters: Counters,
        log: RefusalLog,
    ) -> None:
        self._clock = clock
        self._out = out
        self._gate = gate
        self._journal = journal
        self._order = order
        self._board = board
        self._watch = watch
        self.holds = holds
        self._copies = copies
        self._publishers = publishers
        self._finished = finished
        self._counters = counters
        self._log = log
        self.by_client_id: dict[str, list[Will]] = {}  # every will that has not ENDED, oldest first
        self.held: OrderedDict[Will, None] = OrderedDict()  # the notes that are HELD, oldest first
        self.due: dict[Will, None] = {}  # the wills that are DUE or PUBLISHING
        self._unwritten: dict[Will, None] = {}  # the notes that wait until the journal can write again
        self._after_writes: deque[tuple[int, Action]] = deque()  # each with its journal batch
        self._is_stopping = False
        self._quiet_until_ms = 0  # no hold is explained before this time

    @property
    def is_publishing(self) -> bool:
        """Whether a will waits for answers, or any publication without a connection for its acknowledgement."""
        return bool(self._publishers.in_flight or (self.due and self.holds.serving_ms is not None))

    @property
    def is_busy(self) -> bool:
        """Whether this connection point must not leave, although it has no sessions."""
        return bool(self.by_client_id or self._publishers.in_flight)

    def _of(self, session: Session | None, *, is_connecting: bool = False) -> Will | None:
        """Return a session's will, or that of its pending login."""
        for will in () if session is None else self.by_client_id.get(session.client_id, ()):
            if will.session is session and (will.state is State.CONNECTING) == is_connecting:
                return will
        return None

    def _add(self, will: Will) -> Will:
        self.by_client_id.setdefault(will.client_id, []).append(will)
        will.digest = b"" if will.is_in_session else _digest(will)
        return will

    # Logins -----------------------------------------------------------------------------------------------------------

    def connect(self, connection: Connection, session: Session) -> None:
        """Take the will of an MQTT login that has just got its session."""
        publication, delay_s, is_clean_start = connection.endpoint.will
        if is_clean_start and (older := self._of(session)) is not None and older.state is State.DELAYED:
            self._make_due(older)
        if publication is not None:
            note = _note(connection, session, publication)
            self._add(Will(session.client_id, note, State.CONNECTING, session, delay_s))

    def store(self, session: Session, then: Action) -> None:
        """Store a pending login's will, and call `then` once CONNACK may follow."""
        if (will := self._of(session, is_connecting=True)) is None:
            then()
            return

        def copy_if_unstored() -> None:
            if self._is_unstored(will):
                self._copy(will)
                self._copies.after_confirmation(will, admit)
            else:
                then()

        def admit(has_copy: bool) -> None:
            if self._is_unstored(will):
                self._counters["wills_unprotected"] += not has_copy
                risk = "the coordinator keeps a copy" if has_copy else "no copy is confirmed, so a crash may lose it"
                reason = f"{risk} until the disk or the store takes writes again"
                self._log.write_about("will not stored yet", will.client_id, "", reason)
            then()

        if will.is_in_session:
            self._write(will)
            self._journal.then(then)
            return
        if self._journal.waits_for:  # devices that keep reconnecting would fill the journal
            self._unwritten[will] = None
        else:
            self._write(will)
        self._after_write_or_outage(copy_if_unstored)

    def delays(self, session: Session, retry: Action) -> bool:
        """Return whether a CONNACK must wait for an older will, and if so call `retry` after that wait."""
        will = self._of(session, is_connecting=True)
        return self._watch.delays(session.client_id, session.login_us, will.digest if will else b"", retry)

    def accept(self, session: Session) -> None:
        """Complete an MQTT login, which ends the device's older wills."""
        will = self._of(session, is_connecting=True)
        if (older := self._of(session)) is not None:
            self._end(older)
        self._hold_session(session, 0)
        self._watch.logged_in(session.client_id, session.login_us, will.digest if will else b"")
        if will is not None:
            self._connected(will)

    def _connected(self, will: Will) -> None:
        will.become(State.CONNECTED)
        if will.digest:
            self._watch.connected[will.digest] += 1

    def resume(self, session: Session, instance: int) -> None:
        """Handle a login that is about to resume a durable session, or a connection that has moved with it."""
        durable = session.as_durable
        self._end_hold_if_over(session)
        if durable.mqtt is None or not durable.awaits_return:
            self.publish_if_due(session)  # the client can be faster than the next check
            return
        self.holds.count_return(durable.hold_s)
        if durable.mqtt.instance == instance:  # a new connection ends the hold in `accept`
            if (will := self._of(session)) is not None and will.note.login_us == login_time_of(instance):
                will.become(State.CONNECTED)
            self._hold_session(session, 0)

    # The end of a connection ------------------------------------------------------------------------------------------

    def drop(self, session: Session) -> None:
        """Discard a session's will, because its client has sent DISCONNECT."""
        if (will := self._of(session)) is not None:
            self._settle(will)

    def disconnected(self, connection: Connection, session: Session) -> None:
        """Handle the end of an MQTT connection, whatever its cause. For a persistent one, `publish_if_due` follows."""
        if (abandoned := self._of(session, is_connecting=True)) is not None:
            self._end(abandoned)
        if (will := self._of(session)) is None:
            return
        if _has_said_goodbye(connection) or self._current(connection.credentials) is None:
            self._settle(will)
        elif will.state is State.CONNECTED and will.is_in_session:
            will.become(State.DELAYED)
        elif will.state is State.CONNECTED:
            self._part(will, connection)
            self._make_due(will)

    def hold(self, connection: Connection) -> None:
        """Hold the will of a connection that the broker is about to close."""
        protocol, session = connection.endpoint.mqtt, connection.session
        if session is not None and session.durable is not None:
            self._hold_session(session, self.holds.hold_s, ends_connection=True)
            return
        if protocol is not None and protocol.login.is_in:
            protocol.skip_to_disconnect()
        if _has_said_goodbye(connection) and session is None:  # on its way, so the donor has the will
            self._order.record_settled(connection.client_id, connection.login_us)
        elif not _has_said_goodbye(connection) and (will := self._of(session)) is not None:
            self._part(will, connection)
            self._hold_note(will)

    def stop(self, connections: Iterable[Connection]) -> None:
        """Keep the wills of these connections, and those that are held already, for the next start."""
        if not self.holds.hold_s:
            self.publish_held()
            return
        self._is_stopping = True
        for connection in connections:
            if self._of(connection.session) is not None:  # a session without a will needs no write
                self.hold(connection)

    def _part(self, will: Will, connection: Connection) -> None:
        """Separate a will from its clean session, which ends."""
        will.session, will.login, will.notice = None, connection.credentials, self._describe(will, self._order.floor_us)
        decrement(self._watch.connected, will.digest)

    def _describe(self, will: Will, held_us: int) -> LoginNotice:
        """Return the notice for a hold, during which a login after `held_us` with a matching will is a return."""
        topic = decode(will.note.will.payload)["topic"][:100]
        login = will.client_id, will.note.login_us
        return LoginNotice("held", next(self._board.numbers), *login, will.digest, held_us, topic)

    def _hold_note(self, will: Will) -> None:
        def returned(_: bool) -> None:
            self.holds.count_return(self.holds.hold_s)
            self._end(will)

        assert will.notice is not None, "a hold without a notice"
        will.become(State.HELD)
        will.held_ms, self.held[will] = self._clock.now_ms, None
        self._board.post(will.notice, returned)

    def _hold_session(self, session: Session, hold_s: int, *, ends_connection: bool = False) -> None:
        """Set how long a persistent session, and its will if it has one, wait for their client."""
        if session.durable is None or (stored := session.durable.mqtt) is None:
            return
        if stored.will_hold_s != hold_s:
            stored.will_hold_s = hold_s
            session.durable.save(can_wait=True)  # a crash holds the will anyway
        if (will := self._of(session)) is not None and (ends_connection or will.state is not State.CONNECTED):
            will.become(State.HELD if hold_s else State.DELAYED)

    def _end_hold_if_over(self, session: Session) -> None:
        """Stop waiting for a persistent session's client, so that only the will delay remains."""
        durable = session.as_durable
        since_ms = durable.detached_ms if durable.awaits_return and not durable.residence.is_cut else None
        if since_ms is not None and self.holds.is_over(since_ms + TICK_MS, durable.hold_s):
            self._hold_session(session, 0)

    def prolong(self, session: Session) -> None:
        """Restart a persistent session's hold, because its client's login waits at another connection point."""
        if session.as_durable.awaits_return:
            session.as_durable.detached_ms = None

    # Moves ------------------------------------------------------------------------------------------------------------

    def publication_of(self, session: Session) -> DetachedPublication | None:
        """Return the will that a clean session takes to its receiver."""
        return None if (will := self._of(session)) is None else will.note.will

    def leave(self, connection: Connection, session: Session, within_s: int) -> Will | None:
        """Let a socket go to a receiver, where it is due in `within_s`. Return the copy for `left`, if any."""
        if session.durable is not None:  # the session may arrive before the socket
            self._hold_session(session, max(self.holds.hold_s, within_s), ends_connection=True)
            return None
        if (will := self._of(session)) is not None:
            self._part(will, connection)
            will.become(State.LEAVING)
        return will

    def left(self, will: Will, *, is_taken: bool) -> None:
        """End the handover of a clean session at the donor."""
        if will.state is State.LEAVING and is_taken:
            self._end(will)
        elif will.state is State.LEAVING:
            self._hold_note(will)

    def arrive(self, connection: Connection, session: Session, publication: DetachedPublication, then: Action) -> None:
        """Take the will of a clean session whose socket has arrived, and call `then` once the donor may delete it."""
        will = Will(session.client_id, _note(connection, session, publication), State.CONNECTING, session)
        will.may_have_copy = True
        # The client may be back before this connection point has deleted its copy from an earlier move.
        for copy in [one for one in self.by_client_id.get(will.client_id, ()) if one.id == will.id]:
            if copy.state is State.DUE and self.holds.serving_ms is not None:  # its query will get no answer
                self._publishers.end_pending(copy.client_id)
            self._end(copy)
        self._connected(self._add(will))
        self._write(will)
        self._journal.then(then)
        self._after_write_or_outage(partial(self._copy, will))  # in a long outage, `claims` ends the donor's copy

    def take_over(self, session: Session) -> None:
        """Take the will that a persistent session has brought from its donor, or from disk."""
        durable = session.as_durable
        if (stored := durable.mqtt) is not None and stored.will is not None:
            note = WillNote(stored.will, session.key, stored.guest, None)
            state = State.HELD if durable.awaits_return else State.DELAYED
            self._add(Will(session.client_id, note, state, session, stored.will_delay_s, batch=0))

    def socket_failed(self, session: Session, ending: Ending) -> None:
        """Handle the end of a socket that could not follow its persistent session here."""
        is_its_will = session.residence.awaits_socket  # else the will may be a newer one
        if ending == "goodbye" and is_its_will:
            self.drop(session)
        is_held = ending == "by the broker" or not is_its_will
        self._hold_session(session, min(session.as_durable.hold_s, self.holds.hold_s) if is_held else 0)

    def claims(self, slot: int, notice: LoginNotice) -> bool:
        """Return whether the connection point in `slot` must drop a will, because one here stands for its device.

        the will here                            claims
        --------------------------------------   -----------------------------------------------------------
        that of a newer, completed login         once it is stored
        a copy from a move: CONNECTED            once it is stored, or at once if the other is due
        a copy: PUBLISHING, or settled lately    once it is stored
        a copy: HELD or DUE                      likewise, at the lower slot, so that not both copies give way
        """
        is_elsewhere = slot != self._board.slot
        for will in self.by_client_id.get(notice.client_id, ()):
            is_stored = self._is_stored(will)
            if will.note.login_us > notice.login_us and is_stored and will.state is not State.CONNECTING:
                return True
            if will.note.login_us == notice.login_us and is_elsewhere and not will.is_in_session:
                if will.state is State.CONNECTED:
                    return is_stored or notice.word == "due"  # a living device's will must not be published
                if will.state is State.PUBLISHING or (will.state is not State.LEAVING and self._board.slot < slot):
                    return is_stored
        return self._order.is_settled(notice.client_id, notice.login_us)

    # Restarts ---------------------------------------------------------------------------------------------------------

    def restore(self, recovered: Recovered, sessions: Iterable[Session], move_s: int) -> None:
        """Hold the stored wills. That of a moving session waits at least `move_s`, as its socket may have left."""
        for session in sessions:
            self.take_over(session)
            if self._of(session) is not None:
                least_s = max(self.holds.hold_s, move_s * session.residence.is_cut)
                self._hold_session(session, max(session.as_durable.hold_s, least_s))
        self.holds.away_since_us = recovered.listening_us
        notes = stored_notes(recovered, WillNote)
        for (client_id, _, _), note in sorted(notes.items(), key=lambda item: item[1].login_us):
            self._order.observe(note.login_us)
            will = self._add(Will(client_id, note, State.HELD, batch=0, may_have_copy=note.is_held))
            if note.is_held:
                self._hold_restored(will)
            else:
                self._make_due(will)

    def restore_copy(self, copy: RestoreWill) -> None:
        """Hold and store a will of which the previous process has left a copy at the coordinator."""
        client_id, note = copy.will[0], decode(copy.note, type=WillNote)
        if any(will.id == copy.will for will in self.by_client_id.get(client_id, ())):  # stored just before the crash
            self._copies.delete(copy.will)
            return
        self._order.observe(note.login_us)
        self.holds.away_since_us = max(self.holds.away_since_us, note.login_us)  # no heartbeat was stored meanwhile
        will = self._add(Will(client_id, note, State.HELD, may_have_copy=True))
        self._write(will)
        self._copy(will)
        self._hold_restored(will)

    def _hold_restored(self, will: Will) -> None:
        # No login before the previous process is last known to have run is a return.
        will.notice = self._describe(will, max(self._order.floor_us, self.holds.away_since_us))
        self.holds.has_restored = True
        self._hold_note(will)

    def serve(self, sessions: Iterable[Session]) -> None:
        """Start publishing wills, now that their permissions can be checked and their receivers are ready."""
        if self.holds.serving_ms is not None:
            return
        for session in sessions:
            if session.durable is not None and session.durable.awaits_return:
                self.prolong(session)  # a slow start must not use up the hold
                self.holds.has_restored = True
        self.holds.serve()
        for will in list(self.due):
            self._ask(will)

    # Publishing -------------------------------------------------------------------------------------------------------

    def publish_if_due(self, session: Session) -> None:
        """Publish a persistent session's will if its client has been offline for the will delay and the hold."""
        durable, will = session.as_durable, self._of(session)
        if will is None or durable.is_connected or durable.residence.is_cut or self.holds.serving_ms is None:
            return
        self._end_hold_if_over(session)
        away_ms = 0 if durable.detached_ms is None else self._clock.now_ms - durable.detached_ms
        if not durable.awaits_return and (not will.delay_s or away_ms > 1000 * will.delay_s + TICK_MS):
            self._make_due(will)

    def session_ended(self, session: Session, *, by_login: bool) -> None:
        """Publish the will of a persistent session that ends, unless the session has moved away with it."""
        if (will := self._of(session)) is None:
            return
        self._end_hold_if_over(session)
        if session.residence.is_cut:
            will.batch = None  # the session's end deletes it
            self._end(will)
        elif will.state is State.HELD and by_login:  # that clean start is a return, unless it is abandoned
            self._take_out(will, is_held=True)
            will.digest = _digest(will)
            will.notice = self._describe(will, self._order.floor_us)
            self._hold_note(will)
        else:
            self._make_due(will)

    def publish_held(self) -> None:
        """Publish the notes whose clients have not returned in time."""
        for _ in range(0 if self._is_stopping else min(len(self.held), AT_ONCE)):
            will = next(iter(self.held))
            if not self.holds.is_over(will.held_ms, self.holds.hold_s):
                self._explain_hold(will)
                return
            self._make_due(will)

    def _explain_hold(self, will: Will) -> None:
        now_ms, serving_ms = self._clock.now_ms, self.holds.serving_ms
        if serving_ms is not None and now_ms >= max(max(will.held_ms, serving_ms) + EXPLAIN_MS, self._quiet_until_ms):
            self._quiet_until_ms = now_ms + 3 * EXPLAIN_MS
            missing = f"{len(self.held):,} of the disconnected clients, such as {will.client_id!r}, did not return yet"
            self._out.append(Log(f"{missing}; their wills, and a removal of this slice, wait for mqtt.will_hold_s"))

    def _make_due(self, will: Will) -> None:
        if will.is_in_session:
            self._take_out(will, is_held=False)
        if will not in self.held:  # only a device that the broker has disconnected is recognised by its will
            will.notice = LoginNotice("due", next(self._board.numbers), will.client_id, will.note.login_us)
        self.held.pop(will, None)
        will.become(State.DUE)
        self.due[will] = None
        if self.holds.serving_ms is not None:
            self._ask(will)

    def _ask(self, will: Will) -> None:
        """Ask all connection points whether a will's device has returned, and then publish or drop the will."""
        client_id, note, permission = will.client_id, will.note, self._permission(will)
        if permission is None:
            self._settle(will)
            return

        def finish() -> None:
            if will.state is not State.ENDED:
                self._settle(will)
            # The client's next login waits for the note's deletion, within the limit of `login/takeovers.py`, so that a
            # crash does not repeat the will after the client's "online".
            self._after_write_or_outage(partial(self._publishers.end_pending, client_id))

        def decide(has_returned: bool) -> None:
            if has_returned:
                self._counters["wills_outdated"] += 1
                self._log.write_about("will dropped", client_id, "", "the client has logged in again")
                will.may_have_copy = False  # a copy that has claimed the will must not count as settled
                finish()
            else:
                will.become(State.PUBLISHING)
                self._publishers.publish(client_id, note.session_key, permission, note.will, finish)

        assert will.notice is not None, "a due will without a notice"
        self._publishers.begin_pending(client_id)
        self._board.post(replace(will.notice, word="due"), decide)

    def _current(self, login: LoggedIn) -> Permission | None:
        permission = self._gate.current(login, self._clock.time_us // 1000)
        return permission if isinstance(permission, Permission) else None

    def _permission(self, will: Will) -> Permission | None:
        if will.login is not None:
            return self._current(will.login)
        identity = will.note.identity
        is_removed = identity is not None and self._gate.has_removed(owner_of(will.client_id), identity)
        return None if is_removed else self._gate.owner_permission(will.client_id, will.note.guest)

    # The disk ---------------------------------------------------------------------------------------------------------

    def _write(self, will: Will) -> None:
        will.batch = self._journal.present
        if will.session is not None and will.is_in_session:
            self._write_session(will.session)
        else:
            self._journal.write(save_note(will.id, will.note))

    def _is_stored(self, will: Will) -> bool:
        return will.batch is not None and self._journal.has(will.batch)

    def _is_unstored(self, will: Will) -> bool:
        return will.state is not State.ENDED and not self._is_stored(will)

    def _copy(self, will: Will) -> None:
        """Have the coordinator keep a copy of a note for as long as it is unstored."""
        if self._is_unstored(will):
            self._copies.add(will)
            if will.batch is not None:  # else `journal_changed` writes the note, and calls this again
                self._journal.when(will.batch, partial(self._copies.remove, will))

    def _write_session(self, session: Session) -> None:
        """Store a persistent session's newest will. A pending login's will replaces the older one on disk."""
        durable, pending = session.as_durable, self._of(session, is_connecting=True)
        will = pending if pending is not None and pending.batch is not None else self._of(session)
        stored = durable.mqtt = durable.mqtt or MqttState()
        if will is None:
            stored.will, stored.will_delay_s, stored.guest = None, 0, None
        else:
            stored.will, stored.will_delay_s, stored.guest = will.note.will, will.delay_s, will.note.guest
            if will is pending and stored.has_begun:
                stored.instance = session.instance
        durable.save()

    def _take_out(self, will: Will, *, is_held: bool) -> None:
        """Move a will from its persistent session to a note, in one write."""
        assert will.session is not None, "taken out twice"
        session, durable, will.session = will.session, will.session.as_durable, None
        will.note = replace(will.note, identity=durable.identity if durable.is_owned else None, is_held=is_held)
        will.batch = self._journal.present
        self._write_session(session)
        self._journal.write(save_note(will.id, will.note))

    def _settle(self, will: Will) -> None:
        """End a will for good: it is published, or must never be."""
        if will.may_have_copy:
            self._order.record_settled(will.client_id, will.note.login_us)
        if will in self.due:  # subscribers remember its id until no crash can bring it back
            batch = 0 if will.batch is None else self._journal.present
            self._journal.when(batch, partial(self._finished.add, will.id[:2]))
        self._end(will)

    def _end(self, will: Will) -> None:
        """Delete this connection point's copy of a will."""
        if will.state is State.CONNECTED and will.digest:
            decrement(self._watch.connected, will.digest)
        will.become(State.ENDED)
        self.by_client_id[will.client_id].remove(will)
        if not self.by_client_id[will.client_id]:
            del self.by_client_id[will.client_id]
        for waiting in self.held, self.due, self._unwritten:
            waiting.pop(will, None)
        self._copies.remove(will)
        if will.batch is not None and will.session is not None and will.is_in_session:
            pending = self._of(will.session, is_connecting=True)
            if pending is None or pending.batch is None:  # else `store` has replaced it
                self._write_session(will.session)
        elif will.batch is not None:
            self._journal.write(remove_note(will.id))
        if will.notice is not None:
            self._board.withdraw(will.notice.number)

    def _after_write_or_outage(self, action: Action) -> None:
        """Call `action` once the writes so far are on disk, or as soon as the journal waits for the disk or store."""
        if self._journal.waits_for:
            action()
        else:
            self._after_writes.append((self._journal.present, action))
            self._journal.then(self.journal_changed)

    def journal_changed(self) -> None:
        """Continue what has waited for a batch, or for the start or end of an outage."""
        journal, waiting = self._journal, self._after_writes
        while self._unwritten and not journal.waits_for:
            will, _ = self._unwritten.popitem()
            self._write(will)
            self._copy(will)
        while waiting and (journal.waits_for or journal.has(waiting[0][0])):
            waiting.popleft()[1]()


def _note(connection: Connection, session: Session, publication: DetachedPublication) -> WillNote:
    permission = connection.permission
    return WillNote(publication, session.key, connection.guest, permission.identity if permission.user else None, True)


def _digest(will: Will) -> bytes:
    user = "" if will.note.identity is None else owner_of(will.client_id)
    return digest_of_will(user, will.client_id, will.note.will.payload)


def _has_said_goodbye(connection: Connection) -> bool:
    return (protocol := connection.endpoint.mqtt) is not None and protocol.login.has_said_goodbye
