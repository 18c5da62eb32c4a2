"""Reports dropped notifications to clients."""

from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.counters import Counters, count_drops
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.table import ClientTable
from cluster.wire import frames


class DropReports:
    """Reports the notifications that a client's queue has dropped, in Dropped frames and in the metrics."""

    def __init__(self, clock: Clock, table: ClientTable, out: Output, counters: Counters) -> None:
        self._clock = clock
        self._table = table
        self._out = out
        self._counters = counters

    def send(self, session: Session) -> None:
        """Report the drops since the last report, unless the client is offline or its socket buffer is full."""
        if not session.outbox.drops:
            return
        connection = self._table.connection_of(session)
        if connection is None or connection.full_ms is not None:
            return
        session.drops_reported_ms = self._clock.now_ms
        count_drops(self._counters, session.outbox.drops.take_counts())
        for reason, drops in session.outbox.drops.take().items():
            self._out.write(session, frames.Dropped(reason, drops.notifications, sorted(drops.counts.items())))
