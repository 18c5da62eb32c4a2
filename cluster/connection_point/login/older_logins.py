"""Applies a login to what its client has left here: an older connection, a durable session, or a held will.

The coordinator reports the logins at other connection points. If it cannot confirm that, because it or a connection
point is away, the login is posted as a notice too. Reports may thus be late or repeated, so each has the login's time,
and affects nothing newer.
"""

from functools import partial
from typing import Final

from cluster.connection_point.clients.connections import Connections
from cluster.connection_point.clients.login_order import LoginOrder
from cluster.connection_point.clients.notice_board import NoticeBoard
from cluster.connection_point.durable_lifecycle.durable_sessions import DurableSessions
from cluster.connection_point.login.takeovers import Takeovers
from cluster.connection_point.migration.client_departure import ClientDeparture
from cluster.connection_point.migration.handover import Handovers
from cluster.connection_point.mqtt.will_watch import WillWatch
from cluster.connection_point.mqtt.wills import Wills
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Session, last_login_of
from cluster.connection_point.state.resident_sessions import ResidentSessions
from cluster.connection_point.state.table import ClientTable
from cluster.messages import COORDINATOR_PEER, ClientBegan, Send, SessionTaken
from cluster.messages.ids import SESSION_MASK
from cluster.messages.sessions import LoginNotice
from cluster.wire.frames import Bye

POSTED_MAX: Final = 200_000
"""Beyond this many notices, a login is left to the coordinator, which learns of it if the client stays connected."""


class OlderLogins:
    """Ends what newer logins have made obsolete, and answers the notices of all connection points."""

    def __init__(
        self,
        table: ClientTable,
        out: Output,
        order: LoginOrder,
        board: NoticeBoard,
        watch: WillWatch,
        connections: Connections,
        takeovers: Takeovers,
        resident_sessions: ResidentSessions,
        durable_sessions: DurableSessions,
        wills: Wills,
        client_departure: ClientDeparture,
        handovers: Handovers,
    ) -> None:
        self._table = table
        self._out = out
        self._order = order
        self._board = board
        self._watch = watch
        self._connections = connections
        self._takeovers = takeovers
        self._resident_sessions = resident_sessions
        self._durable_sessions = durable_sessions
        self._wills = wills
        self._client_departure = client_departure
        self._handovers = handovers

    def take_over(self, older: Session, *, same_instance: bool = False) -> None:
        """Close a client's older connection because the client has logged in again."""
        assert older.connection is not None, f"{older.client_id} is not connected"
        connection = self._table.connections[older.connection]
        code = "moved" if same_instance else "taken_over"
        self._connections.refuse(connection, Bye(code, f"client id {older.client_id!r} has connected again"))

    def close(self, older: Session, *, same_instance: bool = False) -> None:
        """Call `take_over` once the packets that the connection has already sent are handled."""
        self._takeovers.close_after_packets(older, partial(self.take_over, older, same_instance=same_instance))

    def taken(self, message: SessionTaken) -> None:
        """Close a connection whose client has logged in at another connection point."""
        self._order.observe(message.login_us)
        # The session may have ended, and its number been reused. A durable one may have a newer connection.
        session = self._table.sessions.get(message.client & SESSION_MASK)
        if session is None or session.key != message.client or session.login_us > message.login_us:
            return
        # A moving client briefly has two sessions, and closes the old one itself.
        if not (message.same_instance and (self._client_departure.may_move(session) or self._table.is_mqtt(session))):
            self.close(session, same_instance=message.same_instance)

    def began_elsewhere(self, client_id: str, login_us: int) -> None:
        """Call `end_durable` once the client's connection here, if any, has handled its packets."""
        older = self._table.by_client_id.get(client_id)
        if older is None:
            self.end_durable(client_id, login_us)
        else:
            self._takeovers.after_packets(older, partial(self.end_durable, client_id, login_us))

    def end_durable(self, client_id: str, login_us: int) -> None:
        """End a client's durable session after an MQTT clean start, unless the client has resumed it since."""
        if (durable := self._resident_sessions.find(client_id)) is None:
            return
        session = self._table.sessions[durable.number]
        if session.connection is not None or last_login_of(session) > login_us:
            return
        if durable.residence.is_cut:  # the receiver may have the session already
            self._takeovers.hold_barriers(session)
            ended = Send(COORDINATOR_PEER, ClientBegan(client_id, login_us))
            self._handovers.when_ended(durable.residence, partial(self._out.append, ended))
        else:
            self._wills.session_ended(session, by_login=True)
            self._durable_sessions.end(session, "ended")

    def announce(self, client_id: str, login_us: int, *, is_clean: bool) -> None:
        """Post an MQTT login that the coordinator has not confirmed, until all connection points have applied it."""
        if len(self._board.posted) < POSTED_MAX:
            notice = LoginNotice("clean" if is_clean else "login", next(self._board.numbers), client_id, login_us)
            self._board.post(notice, lambda _: self._board.withdraw(notice.number))

    def handle(self, slot: int, notices: list[LoginNotice]) -> None:
        """Handle the notices of the connection point in `slot`."""
        # All wills are added first, because identical ones do not identify their devices.
        for notice in notices:
            if notice.word in ("held", "due"):
                self._watch.add(slot, notice)
        for notice in notices:
            self._order.observe(notice.login_us)
            match notice.word:
                case "held" | "due" if self._watch.has_returned(notice) or self._wills.claims(slot, notice):
                    self._board.answer(slot, notice.number, has_returned=True)
                case "held":
                    self._watch.check_match((slot, notice.number))
                case "due":
                    self._watch.check_match((slot, notice.number), partial(self._apply, slot, notice))
                case "match":
                    self._board.answer(slot, notice.number, has_returned=self._watch.is_shared(notice))
                case "login" | "clean":
                    self._apply(slot, notice)
                case "withdrawn":
                    self._watch.remove((slot, notice.number))
                case "waiting" if (durable := self._resident_sessions.find(notice.client_id)) is not None:
                    self._wills.prolong(self._table.sessions[durable.number])

    def _apply(self, slot: int, notice: LoginNotice) -> None:
        """Apply the login that a notice names before answering, so that an older `online` cannot replace its will."""
        client_id, answer = notice.client_id, partial(self._board.answer, slot, notice.number)
        self._order.record_elsewhere(client_id, notice.login_us)
        older, durable = self._table.by_client_id.get(client_id), self._resident_sessions.find(client_id)
        if older is not None and older.login_us < notice.login_us:
            self.close(older)
        if notice.word == "clean" and durable is not None:
            # A session whose last login is unknown may be newer than the notice, so it ends only if it is empty.
            last_us = last_login_of(self._table.sessions[durable.number])
            if last_us < notice.login_us and (last_us or not durable.subscriptions):
                self.began_elsewhere(client_id, notice.login_us)
        if notice.word == "clean":  # after a crash that undoes the session's end, the notice must come again
            answer = partial(self._resident_sessions.journal.then, answer)
        self._takeovers.after_closing(client_id, answer)
