"""What moves with a durable session, which includes a persistent MQTT session, a partition and a condition.

The stored cut is the session itself, with its queue, rule state and marks, and with the receiver's slot in
`SavedState.frozen_to`. `session_receiver.py` has the other side.
"""

from collections.abc import Callable, Iterable
from enum import Enum, auto

from cluster.connection_point.durable import moving
from cluster.connection_point.durable.entries import HeldMessage
from cluster.connection_point.durable.formats import encode_queue
from cluster.connection_point.migration.handover import Cargo
from cluster.connection_point.migration.release import ConnectionRelease, is_subscribing
from cluster.connection_point.past.replays import moved_positions
from cluster.connection_point.queue.deduplication import marks_to_send
from cluster.connection_point.rules.rule_resumption import moved_rules
from cluster.connection_point.state.records import Connection, Session
from cluster.messages.handover import DurableCut, DurableOffer
from cluster.wire.frames import SESSION_MOVES, Bye
from cluster.wire.sink_queues import consumer_of

NOTIFICATIONS_AT_ONCE = 250
"""Paces long queues: this many notifications count as one more cut, although they take few bytes to send."""


def is_client_busy(session: Session, connection: Connection | None) -> bool:
    """Return whether an MQTT client waits to log in or to subscribe, which a move would hold up."""
    return (
        connection is not None and connection.is_mqtt and (session.greeting is not None or is_subscribing(connection))
    )


class Occasion(Enum):
    OPTIONAL = auto()  # the move evens out the load, so it expires, and disconnects no application's SDK client
    DEPARTURE = auto()  # this connection point leaves
    RESUMED = auto()  # the session was cut before a restart


class DurableCargo(Cargo):
    """A durable session.

    Args:
        delete: Deletes the session once it has moved.
        address: Where a disconnected SDK client should log in, or "" if it must choose.
    """

    is_durable = True

    def __init__(
        self,
        session: Session,
        receiver: int,
        occasion: Occasion,
        release: ConnectionRelease,
        delete: Callable[[Session], None],
        address: str = "",
    ) -> None:
        super().__init__(session)
        self._durable = session.as_durable
        self._receiver = receiver
        self._occasion, self._address = occasion, address
        self._release = release
        self._delete = delete
        self.expires = occasion is Occasion.OPTIONAL
        connection = release.connection_of(session)
        self._was_unnoticed = self.expires and connection is not None and release.can_follow(connection, receiver)
        self._brings_socket = False
        self.sync_ticket: int | None = None  # see `ConnectionRelease.is_synced`

    @property
    def needs_barrier(self) -> bool:
        # Only a subscriber has notifications in flight. A departure reports its progress by asking for barriers.
        if self._durable.subscriptions or self._occasion is not Occasion.OPTIONAL:
            return True
        # The barrier also flushes what an ended connection has sent.
        return self._release.could_overtake(self.client_id)

    def offer(self) -> DurableOffer:
        durable, login = self._durable, self.session.guest
        subscriptions = [(number, *held.encoded()) for number, held in sorted(durable.subscriptions.items())]
        guest = None if login is None else (login.role, login.source, login.terms)
        after = moving.position_after_move(durable)
        return DurableOffer(after, subscriptions, dict(durable.context), guest, durable.settlement.blocks_all)

    def must_stay(self) -> bool:
        session, connection = self.session, self._release.connection_of(self.session)
        if connection is None:
            return False
        if connection.is_mqtt:  # it may have reconnected meanwhile, with TLS or through another machine
            is_noticed = self._was_unnoticed and not self._release.can_follow(connection, self._receiver)
            return is_noticed or is_client_busy(session, connection)
        # An SDK client is disconnected for a departure, but not merely to even out the load.
        return self._occasion is Occasion.OPTIONAL and not (session.is_condition or consumer_of(session.client_id))

    def cut(self) -> None:
        if (connection := self._release.connection_of(self.session)) is not None and connection.is_mqtt:
            self._release.suspend(connection)
        moving.freeze(self._durable)

    def release_client(self) -> bool:
        release, connection = self._release, self._release.connection_of(self.session)
        self._brings_socket = False
        if connection is None:
            pass
        elif not connection.is_mqtt:
            code = "redirect" if self._address or self.session.is_condition else "unavailable"
            release.dismiss(connection, Bye(code, SESSION_MOVES, self._address))
        elif is_subscribing(connection):  # the change was on its way, and would wait for the end of the move
            release.disconnect(connection)
        elif not release.make_quiet(connection):
            return False
        elif release.can_follow(connection, self._receiver):
            release.relocate(connection, self._receiver)
            self._brings_socket = True
        else:
            release.disconnect(connection)
        return True

    def may_send(self) -> bool:
        state = self._durable.mqtt
        # The connection has ended with QoS 2 messages in flight. Unless the cut has their acknowledgements, the
        # receiver publishes their retransmissions again, which a shared group cannot recognise.
        has_unconfirmed = state is not None and not all(one.is_acknowledged for one in state.received.values())
        if has_unconfirmed and not self._brings_socket and self._release.could_overtake(self.client_id):
            return False
        has_will = state is not None and state.will is not None
        return self._brings_socket or not has_will or self._release.is_synced(self)  # the will goes to another log

    @property
    def extra_cuts(self) -> int:
        return len(self._durable.queue) // NOTIFICATIONS_AT_ONCE

    def messages(self) -> Iterable[HeldMessage]:
        return (one.message for one in self._durable.queue.entries.values())

    def export(self) -> DurableCut:
        durable, (state, deliveries, entries) = self._durable, moving.export(self._durable)
        is_away = durable.detached_ms is not None and not durable.awaits_return
        return DurableCut(
            state=state,
            deliveries=deliveries,
            segments=encode_queue(entries),
            marks=marks_to_send(durable),
            rule_states=moved_rules(self.session),
            replays=moved_positions(self.session),
            brings_socket=self._brings_socket,
            away_ms=self._release.now_ms - (durable.detached_ms or 0) if is_away else None,
        )

    def end(self, *, has_moved: bool) -> None:
        if has_moved:
            self._delete(self.session)
