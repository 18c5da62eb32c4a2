"""The direct path from an MQTT client's single publication into the next batch.

On the general path a packet becomes a frame, which is encoded, waits for its client's turn, and is decoded and checked.
For a device that sends one small reading at a time, that costs three times as much as all the rest. The direct path
is open while nothing of the client waits; credit and permissions apply on both. A subscriber that keeps up reports
what it has taken in the same way.
"""

from __future__ import annotations

from cluster.connection_point.publishing.publication_intake import PublicationIntake
from cluster.connection_point.records import Connection, Refusal
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.membership import Membership
from cluster.wire.frames import ACKNOWLEDGE_MATCHED, ACKNOWLEDGE_NONE, Publish


class DirectIntake:
    """The direct path of one connection."""

    __slots__ = ("_clock", "_connection", "_intake", "_membership")

    def __init__(self, clock: Clock, membership: Membership, intake: PublicationIntake, connection: Connection) -> None:
        self._clock = clock
        self._membership = membership
        self._intake = intake
        self._connection = connection

    def publish(
        self, sequence: int, data: bytes, is_awaited: bool, validity: tuple[int, str] | None, now_us: int
    ) -> bool:
        """Take a publication, as `DirectPath` describes it; return False if it has to go the general path."""
        session = self._connection.session
        if session is None or self._connection.paused or self._membership.recovering:
            return False
        self._clock.time_us = now_us
        if validity is not None or not self._intake.take_reading(session, sequence, data, is_awaited, now_us):
            valid_ms, keys = (0, []) if validity is None else (validity[0], [validity[1]])
            level = ACKNOWLEDGE_MATCHED if is_awaited else ACKNOWLEDGE_NONE
            frame = Publish(sequence, level, len(data).to_bytes(4, "little"), data, valid_ms, 0, keys)
            try:
                self._intake.take(session, frame, now_us)
            except Refusal:
                return False  # the general path refuses it too, and ends the connection
        session.publications.asks_for_credit = True
        return True

    def consumed(self, count: int) -> bool:
        """Take the count of a Consumed frame, if nothing waits for the credit that it frees; else return False."""
        session = self._connection.session
        if session is None or session.durable is not None or self._connection.paused:
            return False
        if session.outbox.queued or session.subscriptions.serving or session.holds or session.folds:
            return False
        return session.outbox.flight.consume(count)

    def ask_for_credit(self) -> None:
        """Have the client told of all acknowledgements, as it has run out of credit."""
        if self._connection.session is not None:
            self._intake.tell(self._connection.session)
