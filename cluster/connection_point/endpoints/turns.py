"""Schedules the clients' frames so that no client can starve the others.

Each client has an allowance of processing time per round; a round ends with the RoundEnded event. Frames beyond the
allowance wait in the connection's backlog for a later round, and its socket is paused meanwhile. Frames also wait while
the client's write buffer is full, and while `ClientRequests` cannot accept them.
"""

from collections.abc import Sequence

from cluster.connection_point.client_requests import ClientRequests
from cluster.connection_point.clients.connections import LOST, Connections
from cluster.connection_point.retained.service import RetainedService
from cluster.connection_point.routing.changes import PendingChanges
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import TURN_US, Connection, Refusal
from cluster.connection_point.state.table import ClientTable
from cluster.connection_point.state.traces import trace_frame
from cluster.errors import CodecError
from cluster.helpers.deadlines import Deadline, soon_if
from cluster.messages import Again
from cluster.wire.codec import decode_client_frame
from cluster.wire.frames import Bye, ClientFrame

ROUND_US = 2000
TURN_US_MIN = 100
"""The minimum processing time, in microseconds, that a client gets in one scheduling round.

Clients with queued frames share ROUND_US per round. A flood thus delays other clients by about 2 ms, while one client
can still load 10,000 subscriptions in a few rounds.
"""
ROUND_US_MOST = 5000
"""Hard limit on the processing time of one scheduling round, since one frame may exceed its client's share. Clients
that were not served go first in the next round.
"""
FRAME_US = 5  # charged for every frame
REFILL_BELOW_US = TURN_US * 7 // 8
"""An allowance is refilled only below this level, so that clients with little traffic rarely need a refill."""


class Turns:
    """The scheduler for client frames."""

    def __init__(
        self,
        clock: Clock,
        membership: Membership,
        table: ClientTable,
        out: Output,
        connections: Connections,
        client_requests: ClientRequests,
        changes: PendingChanges,
        retained: RetainedService,
    ) -> None:
        self._clock = clock
        self._membership = membership
        self._open = table.connections
        self._out = out
        self._connections = connections
        self._client_requests = client_requests
        self._changes = changes
        self._retained = retained
        self._behind: dict[int, Connection] = {}
        """Connections with unprocessed frames, in the order in which they will be served."""
        self._parked: dict[int, Connection] = {}
        """Connections that wait for filter parsing. The scheduler skips them until `unpark` is called."""
        self._spent: dict[int, Connection] = {}
        """Connections whose processing time budget (allowance) needs refilling."""

    def disconnected(self, connection: Connection) -> None:
        """End a connection whose client has gone, once the frames that it sent before are handled."""
        if connection.backlog and connection.session is not None:
            connection.ended = True
            connection.full_ms = None
        elif connection.number in self._open:
            self._connections.closed(connection)

    def submit(self, connection: Connection, frames: Sequence[ClientFrame | bytes]) -> None:
        """Queue a client's frames, and handle them now if it has processing time left. All frames enter here.

        An SDK frame is passed still encoded, so that decoding it also waits for the client's turn.
        """
        connection.heard_ms = self._clock.now_ms
        connection.now_us = self._clock.time_us
        if connection.traces:
            for frame in frames:
                trace_frame(connection, frame)
        if connection.backlog:
            connection.backlog = [*connection.backlog, *frames]
        else:
            connection.backlog = frames
            self.work(connection)

    def work(self, connection: Connection) -> None:
        """Handle the connection's queued frames until its time budget is spent or a frame must wait."""
        backlog, number = connection.backlog, connection.number
        handled = 0
        try:
            for frame in backlog:
                if connection.allowance <= 0 or connection.waits or connection.full_ms is not None:
                    break
                # Frames that follow a Hello wait for its result. If an earlier frame has closed the connection, the
                # rest is not handled at all.
                if connection.session is None and (connection.awaits_login or number not in self._open):
                    break
                decoded = decode_client_frame(frame) if type(frame) is bytes else frame  # faster than `isinstance`
                if not self._client_requests.handle(connection, decoded):  # type: ignore[arg-type]
                    connection.waits = True
                    break
                connection.allowance -= FRAME_US
                handled += 1
        except CodecError as error:
            self._connections.refuse(connection, Bye("malformed", str(error)))
            return
        except Refusal as refusal:
            self._connections.refuse(connection, refusal.bye)
            return
        # A frame such as Goodbye has closed the connection, so the connection must not be scheduled again.
        if connection.session is None and number not in self._open:
            return
        if connection.allowance < REFILL_BELOW_US:
            self._spent[number] = connection
        if handled < len(backlog):
            connection.backlog = backlog[handled:]
            # Retrying in every round would be wasted, because only a tick or the parser's result can unblock the frame.
            # Both lead to `unpark`.
            if connection.waits and self._client_requests.waits_for_filter(connection):
                self._behind.pop(number, None)
                self._parked[number] = connection
            else:
                self._behind[number] = connection
            # Pausing the socket bounds the backlog, and passes the back pressure on to the client.
            self._connections.pause(connection)
            return
        connection.backlog = ()
        if connection.paused:  # every connection that had a backlog is paused
            self._behind.pop(number, None)
            # The client left while its frames were queued, and `disconnected` deferred the removal until now.
            if connection.ended:
                self._connections.remove(connection, *LOST)
            elif connection.full_ms is None:
                self._connections.resume(connection)

    def next_round(self) -> None:
        """Start a scheduling round: refill the clients' time budgets, and handle their queued frames."""
        if not self._spent and not self._behind:
            return
        turn_us = TURN_US
        if self._behind:
            turn_us = min(TURN_US, max(TURN_US_MIN, ROUND_US // len(self._behind)))
        spent, self._spent = self._spent, {}
        for number, connection in spent.items():
            # A debt carries over to the next round, but unused time does not.
            connection.allowance = turn_us if connection.allowance >= 0 else connection.allowance + turn_us
            if connection.allowance < TURN_US:
                self._spent[number] = connection
        if not self._behind:
            return
        may_retry = not self._membership.recovering and not self._changes.full and not self._retained.full
        left_us = ROUND_US_MOST
        for number, connection in list(self._behind.items()):
            if left_us <= 0:
                break
            connection.waits = connection.waits and not may_retry
            if number in self._behind:
                # A client that is blocked by earlier clients' requests keeps its place in the order.
                if connection.allowance > 0 and not connection.waits:
                    del self._behind[number]
                before = connection.allowance
                self.work(connection)
                left_us -= before - connection.allowance
        if self.has_more():
            self._out.append(Again())

    def has_more(self) -> bool:
        """Return whether another scheduling round could handle any client's queued frames."""
        return bool(self._behind) and any(
            connection.full_ms is None and not connection.waits and not connection.awaits_login
            for connection in self._behind.values()
        )

    def has_one_busy_client(self) -> bool:
        """Return whether only one client has queued frames, and the next round can handle them."""
        return len(self._behind) == 1 and self.has_more()

    def unpark(self) -> None:
        """Retry the connections blocked on filter parsing, after a Tick or a result from the worker."""
        self._behind |= self._parked
        self._parked.clear()

    def deadline_ms(self) -> Deadline:
        return soon_if(self._parked)

    def remove(self, number: int) -> None:
        """Stop scheduling a closed connection."""
        self._behind.pop(number, None)
        self._parked.pop(number, None)
        self._spent.pop(number, None)
