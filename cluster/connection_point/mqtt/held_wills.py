"""Holds back the will of a client that the broker has disconnected in order to move it, or to stop.

The will is dropped if the client returns to any connection point within `mqtt.will_hold_s`. A persistent session stores
the hold with its will (`mqtt_sessions.py`). A clean session's will stays here, as it did while the client was connected
(`stored_wills.py`), and all connection points watch for the client's return (`wills.py`). Many such devices have a new
client id for each connection, so they are also recognised by their wills. Otherwise their "offline" would follow their
"online".

Every clean stop counts as part of a restart. A signal cannot distinguish the two, and no subscriber could receive
a will before the next start anyway. The stop stores the clean sessions' wills as notes (`notes.py`). Their hold begins
when the cluster serves again, and once more after a crash. It lasts longer while other devices keep returning.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import NamedTuple

from msgspec.msgpack import decode
from msgspec.structs import replace

from cluster.config import Config
from cluster.connection_point.clients.login_order import LoginOrder
from cluster.connection_point.clients.notice_board import NoticeBoard
from cluster.connection_point.journal import Journal, Recovered
from cluster.connection_point.mqtt.mqtt_sessions import MqttSessions
from cluster.connection_point.mqtt.wills import Wills
from cluster.connection_point.notes import DueWill, remove_note, save_note, stored_notes
from cluster.connection_point.publishing.finished_publishers import FinishedPublishers
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Connection, Session
from cluster.messages import Log
from cluster.messages.sessions import LoginNotice
from cluster.mqtt.publishing import digest_of_will
from cluster.users.gate import Gate, LoggedIn
from cluster.users.names import owner_of
from cluster.users.permission import Permission
from cluster.wire.frames import PublishAgain
from cluster.wire.mqtt_state import DetachedPublication

EXPLAIN_MS = 10_000  # a hold that lasts this long is explained in the log
AT_ONCE = 2000
"""Maximum number of wills that are published in one second."""


class _HeldWill(NamedTuple):
    since_ms: int  # the start of the hold; 0 for a restored will, whose hold begins when the cluster serves
    owner: LoggedIn | DueWill  # identifies the user: the login while the will is only in memory, then the stored note
    will: DetachedPublication
    notice: LoginNotice
    delete_stored: Callable[[], None] = lambda: None  # see `StoredWills.take`


class HeldWills:
    """The wills that wait for their client's return."""

    def __init__(
        self,
        config: Config,
        clock: Clock,
        out: Output,
        gate: Gate,
        order: LoginOrder,
        board: NoticeBoard,
        wills: Wills,
        finished: FinishedPublishers,
        journal: Journal,
        sessions: MqttSessions,
    ) -> None:
        self._journal = journal
        self._sessions = sessions
        self._is_stopping = False
        self._serving_ms = 0  # when the cluster began to serve, which starts the restored holds
        self._alive_us = 0  # when the previous process last recorded that it ran; no earlier login is a return
        self._settings = config.mqtt
        self._clock = clock
        self._out = out
        self._gate = gate
        self._order = order
        self._board = board
        self._wills = wills
        self._finished = finished
        self._quiet_until_ms = 0  # no wait is logged before this time
        self.held: OrderedDict[str, _HeldWill] = OrderedDict()  # by client id, oldest first

    @property
    def is_busy(self) -> bool:
        """Whether a will is held, or is due and not acknowledged."""
        return bool(self.held) or self._wills.is_busy

    @property
    def hold_s(self) -> int:
        return self._settings.will_hold_s

    def hold(self, connection: Connection, at_least_s: int = 0) -> None:
        """Hold the will of a connection that is about to end."""
        durable = None if connection.session is None else connection.session.durable
        if durable is not None and durable.mqtt is not None:
            durable.mqtt.will_hold_s = max(self._settings.will_hold_s, at_least_s)
        protocol = connection.endpoint.mqtt
        if protocol is None or not protocol.login.is_in:
            return
        if durable is None:
            protocol.skip_to_disconnect()
        for frame in protocol.login.will_frames():
            assert isinstance(frame, PublishAgain), "a will is a detached publication"
            login = connection.login or LoggedIn(connection.permission, connection.client_id)
            delete_stored = self._sessions.stored_wills.take(connection)  # first, or it would count as another device
            self._add(connection.client_id, connection.login_us, self._clock.now_ms, login, frame.publication)
            if (held := self.held.get(connection.client_id)) is None:
                delete_stored()
                continue
            self.held[connection.client_id] = held._replace(delete_stored=delete_stored)
            if self._is_stopping:
                self._store(connection.client_id)

    def adopt(self, session: Session) -> None:
        """Keep holding the will of a persistent session that a clean start ends. That login may yet be abandoned."""
        if session.as_durable.will_hold_s and (due := self._sessions.take_will(session)) is not None:
            note = replace(due, is_held=True)
            self._journal.write(save_note((session.client_id, due.will.instance, due.will.sequence), note))
            self._add(session.client_id, due.login_us, self._clock.now_ms, note, due.will)

    def _add(
        self, client_id: str, login_us: int, since_ms: int, owner: LoggedIn | DueWill, will: DetachedPublication
    ) -> None:
        self._drop(client_id)
        has_user = owner.identity is not None if isinstance(owner, DueWill) else bool(owner.permission.user)
        digest = digest_of_will(owner_of(client_id) if has_user else "", client_id, will.payload)
        held_us = self._order.floor_us if since_ms else max(self._order.floor_us, self._alive_us)
        notice = self._wills.describe(client_id, login_us)
        notice = replace(notice, will_digest=digest, held_us=held_us, topic=decode(will.payload)["topic"][:100])
        self.held[client_id] = _HeldWill(since_ms, owner, will, notice)
        self._board.post(notice, lambda _: self._returned(client_id))

    def stop(self, connections: Iterable[Connection]) -> None:
        """Store the wills of these connections, and those that are held already, for the next start."""
        if not self._settings.will_hold_s:
            self.publish_due()
            return
        self._is_stopping = True
        for client_id in list(self.held):
            self._store(client_id)
        for connection in connections:
            durable = None if connection.session is None else connection.session.durable
            # A session without a will needs no write.
            if connection.is_mqtt and (durable is None or (durable.mqtt is not None and durable.mqtt.will is not None)):
                self.hold(connection)

    def _store(self, client_id: str) -> None:
        since_ms, login, will, notice, delete_stored = self.held[client_id]
        if isinstance(login, LoggedIn) and (permission := self._permission(login)) is not None:
            identity = permission.identity if permission.user else None
            note = DueWill(will, session_key=0, guest=login.guest, identity=identity, is_held=True)
            self.held[client_id] = _HeldWill(since_ms, note, will, notice)
            self._journal.write(save_note((client_id, will.instance, will.sequence), note))
            delete_stored()

    def restore(self, recovered: Recovered) -> None:
        """Load the stored wills, and pass on those that were already due."""
        self._alive_us = recovered.listening_us
        for key, note in stored_notes(recovered, DueWill).items():
            self._order.observe(note.login_us)
            if note.is_held:
                client_id, _, _ = key
                self._add(client_id, note.login_us, 0, note, note.will)
                self._sessions.has_restored_holds = True
            else:
                self._sessions.publish_noted(key, note)

    def _drop(self, client_id: str) -> None:
        if client_id in self.held:
            _, owner, will, notice, delete_stored = self.held.pop(client_id)
            delete_stored()
            self._board.withdraw(notice.number)
            if isinstance(owner, DueWill):
                self._journal.write(remove_note((client_id, will.instance, will.sequence)))

    def _permission(self, login: LoggedIn) -> Permission | None:
        permission = self._gate.current(login, self._clock.time_us // 1000)
        return permission if isinstance(permission, Permission) else None

    def _returned(self, client_id: str) -> None:
        self._sessions.count_return(self._settings.will_hold_s)
        self._drop(client_id)

    def publish_due(self) -> None:
        """Publish the wills whose clients have not returned in time."""
        if self._is_stopping or not self._sessions.is_serving:
            return
        self._serving_ms = self._serving_ms or self._clock.now_ms
        for _ in range(min(len(self.held), AT_ONCE)):
            client_id, (since_ms, owner, will, notice, delete_stored) = next(iter(self.held.items()))
            since_ms = since_ms or self._serving_ms
            if self._clock.now_ms - since_ms < 1000 * self._settings.will_hold_s or self._sessions.is_fleet_returning:
                self._log_wait(client_id, since_ms)
                return
            del self.held[client_id]
            if isinstance(owner, DueWill):
                self._sessions.publish_noted((client_id, will.instance, will.sequence), owner, notice)
            else:
                self._wills.publish(notice, None, self._permission(owner), will, delete_stored)
                self._finished.add((client_id, will.instance))

    def _log_wait(self, client_id: str, since_ms: int) -> None:
        if self._clock.now_ms >= max(since_ms + EXPLAIN_MS, self._quiet_until_ms):
            self._quiet_until_ms = self._clock.now_ms + 3 * EXPLAIN_MS
            missing = f"{len(self.held):,} of the disconnected clients, such as {client_id!r}, did not return yet"
            self._out.append(Log(f"{missing}; their wills, and a removal of this slice, wait for mqtt.will_hold_s"))
