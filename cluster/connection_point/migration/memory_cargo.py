"""What moves with a session that has no disk. `memory_receiver.py` has the other side.

A clean MQTT session leaves with its socket (`release.py`), and the cut travels with that.

An SDK client opens the receiver's copy itself, when `client_departure.py` asks it to. Its Moved frame names that copy,
the *successor*, and begins the handover. The cut follows the last notification for the old connection, and Bye follows
the cut. A client without subscriptions, or whose SDK names no successor, only waits for the barrier.
"""

from collections.abc import Iterable

import msgspec

from cluster.connection_point.migration.handover import STEP_MS, Cargo
from cluster.connection_point.migration.moved_login import MovedLogin
from cluster.connection_point.migration.release import ConnectionRelease, backlog_of
from cluster.connection_point.mqtt.will import Will
from cluster.connection_point.queue.chunk import Chunk
from cluster.connection_point.queue.deduplication import marks_to_send
from cluster.connection_point.rules.lifetimes import Lifetimes
from cluster.connection_point.rules.rule_resumption import moved_rules
from cluster.connection_point.state.records import Connection, Session
from cluster.connection_point.state.replay import NEVER_US
from cluster.messages.handover import Mark, MemoryCut, MqttOffer, SdkOffer
from cluster.wire.frames import DRAINED, Subscribe
from cluster.wire.mqtt_state import DetachedPublication

BYTES_AT_ONCE = 128 << 10
"""Paces long queues, which travel with the socket: this many bytes count as one more cut."""


class OfferedSession(msgspec.Struct, array_like=True):
    """What the receiver needs to open a clean MQTT session."""

    login: MovedLogin
    subscriptions: list[Subscribe]


class CleanSession(msgspec.Struct, array_like=True):
    """What is sent with the socket."""

    donor: int
    handover: int
    unsent: list[Chunk]
    cut: MemoryCut
    will: DetachedPublication | None


def is_live(session: Session) -> bool:
    """Return whether a session's subscriptions need neither retained nor stored publications any more."""
    own = session.subscriptions
    is_replaying = any(one.is_behind or one.cursor.before_us != NEVER_US for one in own.replays.values())
    return not (is_replaying or own.serving)


def _cut_of(session: Session, more_marks: Iterable[Mark] = ()) -> MemoryCut:
    marks = session.queue.marks
    assert marks is not None, "a cut before the offer"
    retained = (*marks.matches, *session.subscriptions.retained_in_flight)
    matches = [one for one in retained if one[3] > marks.upto(one[1:3])] + (session.residence.shared_matches or [])
    all_marks = [*marks_to_send(session.queue), *more_marks]
    return MemoryCut(all_marks, matches, session.rules_permission, moved_rules(session))


class _CleanCargo(Cargo):
    def __init__(self, connection: Connection, session: Session, release: ConnectionRelease) -> None:
        super().__init__(session)
        self._connection = connection
        self._release = release

    def end(self, *, has_moved: bool) -> None:
        if self._connection.session is self.session:
            self._release.resume(self._connection)


class MqttCargo(_CleanCargo):
    """A clean MQTT session whose socket can reach the receiver. A change of its subscriptions cancels the move."""

    expires = True

    def __init__(
        self, connection: Connection, session: Session, release: ConnectionRelease, lifetimes: Lifetimes
    ) -> None:
        super().__init__(connection, session, release)
        self._lifetimes = lifetimes
        self._offered: list[int] = []  # the latest change of each subscription
        self._will: Will | None = None  # the donor's copy, once the socket has left

    @property
    def needs_barrier(self) -> bool:
        return bool(self._offered)  # only a subscriber has notifications in flight

    def _changes(self) -> list[int]:
        return [held.change for held in self.session.subscriptions.held.values()]

    def offer(self) -> MqttOffer:
        protocol = self._connection.endpoint.mqtt
        assert protocol is not None, "a clean session is never forwarded"
        self._offered = self._changes()
        subscriptions = [
            msgspec.structs.replace(frame, filter=text)
            for frame in protocol.subscriptions()
            if (text := self._lifetimes.continued(self.session, frame.number, frame.filter))
        ]
        login = MovedLogin.of(self._connection, protocol.login.hello_again())
        return MqttOffer(msgspec.msgpack.encode(OfferedSession(login, subscriptions)))

    def must_stay(self) -> bool:
        return self._offered != self._changes()

    def may_cut(self) -> bool:
        return self._release.make_quiet(self._connection) and is_live(self.session)

    @property
    def extra_cuts(self) -> int:
        return self.session.outbox.queued_bytes // BYTES_AT_ONCE

    def export(self) -> None:
        session, residence = self.session, self.residence
        assert residence.peer is not None, "a socket for nobody"
        replayed = [
            (*origin, upto) for one in session.subscriptions.replays.values() for origin, upto in one.marks.items()
        ]
        unsent = session.outbox.waiting()
        unsent = unsent if session.guard is None else list(map(session.guard.admitted, unsent))
        will = self._release.wills.publication_of(session)
        state = CleanSession(self._release.slot, residence.handover, unsent, _cut_of(session, replayed), will)
        self._will = self._release.relocate(self._connection, residence.peer, msgspec.msgpack.encode(state))

    def taken(self) -> None:
        if self._will is not None:
            self._release.wills.left(self._will, is_taken=True)

    def end(self, *, has_moved: bool) -> None:
        super().end(has_moved=has_moved)
        if self._will is not None:
            self._release.wills.left(self._will, is_taken=False)


class DrainedClient(_CleanCargo):
    """A clean MQTT session whose socket cannot be passed. It has no receiver: its client gets its queue, and Bye.

    With `spares_subscriber`, the move is cancelled if the session has a subscription.
    """

    def __init__(
        self, connection: Connection, session: Session, release: ConnectionRelease, *, spares_subscriber: bool
    ) -> None:
        super().__init__(connection, session, release)
        self._spares_subscriber = spares_subscriber
        self._until_ms = release.now_ms + STEP_MS

    @property
    def needs_barrier(self) -> bool:
        return False

    def must_stay(self) -> bool:
        return self._spares_subscriber and bool(self.session.subscriptions.held)

    def may_cut(self) -> bool:
        connection, release = self._connection, self._release
        # A suspended connection takes no acknowledgements, so its queue must be empty first.
        is_drained = (
            connection.suspended_ms is not None or not backlog_of(connection) or release.now_ms >= self._until_ms
        )
        return is_drained and release.make_quiet(connection)

    def export(self) -> None:
        self._release.disconnect(self._connection)


class SdkCargo(Cargo):
    """An ordinary SDK session, whose client has subscribed again in the session `successor`, or 0 for none."""

    def __init__(self, session: Session, successor: int, release: ConnectionRelease) -> None:
        super().__init__(session)
        self._successor = successor
        self._release = release

    def offer(self) -> SdkOffer:
        return SdkOffer(self._successor, self.session.instance)

    def may_cut(self) -> bool:
        session = self.session
        return not (session.outbox.queued or session.holds or session.subscriptions.serving)

    def export(self) -> MemoryCut | None:
        return _cut_of(self.session) if self._successor else None

    def end(self, *, has_moved: bool) -> None:
        if has_moved and (connection := self._release.connection_of(self.session)) is not None:
            self._release.dismiss(connection, DRAINED)
