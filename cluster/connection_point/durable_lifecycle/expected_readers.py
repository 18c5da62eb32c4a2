"""Decides whether a durable queue with the policy `block` still makes publishers wait after its connection has ended.

It does while the reader is *expected*: it reconnects, its session moves, or another member or process replaces it.
Publishers then wait only at the quota, where the queue would otherwise drop notifications. A reader is given up

* when it has been away for `flow.stall_ms`;
* when publishers have waited that long in all since it last made progress, so that a reader cannot hold them by
  reconnecting;
* at once if it was disconnected as a slow consumer, or has closed a session of its own without being behind;
* at once with `durable.await_readers: false`.

Time does not count while the session moves, or while this connection point cannot take a login.
"""

from collections.abc import Callable

from cluster.connection_point.durable.settlement import Reader
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.resident_sessions import ResidentSessions
from cluster.connection_point.state.table import ClientTable


class ExpectedReaders:
    """The sessions whose reader is `Reader.EXPECTED`. `stall_ms` returns a session's limit."""

    def __init__(
        self, clock: Clock, table: ClientTable, resident: ResidentSessions, stall_ms: Callable[[Session], int]
    ) -> None:
        self._clock = clock
        self._table = table
        self._resident = resident
        self._stall_ms = stall_ms
        self._away_ms: dict[int, int] = {}  # by session number

    def will_return(self, session: Session, code: str) -> bool:
        """Return whether to expect the reader of a connection that ends with this `Bye.code`, or with "closed"."""
        durable = session.as_durable
        if session.stalled_ms is not None:
            durable.settlement.waited_ms += self._clock.now_ms - session.stalled_ms
            session.stalled_ms = None
        is_behind = session.holds or not durable.queue.half_empty
        has_left = code == "closed" and session.client_id not in self._resident.partitions and not is_behind
        return code != "slow" and not has_left and durable.settlement.waited_ms < self._stall_ms(session)

    def watch(self, session: Session) -> None:
        """Start the time limit of a session that has been detached, restored or offered."""
        if (durable := session.as_durable).settlement.reader is Reader.EXPECTED:
            self._away_ms[durable.number] = 0

    def count(self, elapsed_ms: int) -> None:
        """Give up the readers whose time is over, and add `elapsed_ms` to the time of the others."""
        for number, away_ms in list(self._away_ms.items()):
            session = self._table.sessions.get(number)
            if session is None or (settlement := session.as_durable.settlement).reader is not Reader.EXPECTED:
                del self._away_ms[number]
            elif not session.residence.is_home:
                self._away_ms[number] = 0
            elif max(away_ms, settlement.waited_ms) >= self._stall_ms(session):
                settlement.give_up_reader()
                self._table.touched[number] = session
            else:
                self._away_ms[number] += elapsed_ms
                settlement.waited_ms += elapsed_ms * bool(session.holds)
