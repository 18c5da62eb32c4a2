"""Whose frames are read next: no client may keep the others waiting.

Each client has an allowance of work for a round, which ends with Drained. Frames beyond it wait for the next round,
which goes on where this one stopped, and the client's socket is not read meanwhile. The frames of a client that does
not read what is written to it wait too, until it reads again. So do changes of subscriptions, while the matchers have
too many to confirm.
"""

from __future__ import annotations

from collections.abc import Sequence

from cluster.connection_point.client_requests import ClientRequests
from cluster.connection_point.clients.connections import Connections
from cluster.connection_point.records import TURN_US, Connection, Refusal
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.table import ClientTable
from cluster.connection_point.subscribing.changes import Changes
from cluster.connection_point.valid.validity import Validity
from cluster.errors import CodecError
from cluster.messages import Again
from cluster.wire.codec import decode_client_frame
from cluster.wire.frames import Bye, ClientFrame

ROUND_US = 2000
TURN_US_MIN = 100
"""What all clients that are behind may cost in a round, and one of them at the least (TURN_US at the most), in about
microseconds of one core; the costs are as measured. So others wait about two milliseconds for a flood, and a lone
client loads its ten thousand subscriptions with few rounds."""
ROUND_US_MOST = 5000
"""Beyond this the round ends, and those who have not had their turn are the first in the next one: each of many clients
may use more than its share for one frame."""
FRAME_US = 5


class Turns:
    """Handles the frames of all clients.

    _behind: connections with frames that wait, the next to have its turn first.
    _parked: connections whose next frame waits for a filter's budget or worker. Rounds leave them out until `unpark`.
    _spent:  connections that have used up some of their allowance.
    """

    def __init__(
        self,
        clock: Clock,
        membership: Membership,
        table: ClientTable,
        out: Output,
        connections: Connections,
        client_requests: ClientRequests,
        changes: Changes,
        validity: Validity,
    ) -> None:
        self._clock = clock
        self._membership = membership
        self._open = table.connections
        self._out = out
        self._connections = connections
        self._client_requests = client_requests
        self._handle = client_requests.handle
        self._changes = changes
        self._validity = validity
        self._behind: dict[int, Connection] = {}
        self._parked: dict[int, Connection] = {}
        self._spent: dict[int, Connection] = {}

    def disconnected(self, connection: Connection) -> None:
        """End a connection whose client has gone, once the frames that it sent before are handled."""
        if connection.backlog and connection.session is not None:
            connection.ended = True
            connection.full_ms = None
        elif connection.number in self._open:
            self._connections.closed(connection)

    def submit(self, connection: Connection, frames: Sequence[ClientFrame | bytes]) -> None:
        """Queue a client's frames, and handle them now if it is the client's turn. All frames enter here.

        An SDK frame is passed still encoded, so that decoding it also waits for the client's turn.
        """
        connection.heard_ms = self._clock.now_ms
        connection.now_us = self._clock.time_us
        if connection.backlog:
            connection.backlog = [*connection.backlog, *frames]
        else:
            connection.backlog = frames
            self.work(connection)

    def work(self, connection: Connection) -> None:
        """Handle the connection's backlog until its allowance is spent or a frame must wait."""
        backlog, number = connection.backlog, connection.number
        handled = 0
        try:
            for frame in backlog:
                if connection.allowance <= 0 or connection.waits or connection.full_ms is not None:
                    break
                if connection.session is None and (connection.awaits_login or number not in self._open):
                    break
                if not self._handle(connection, decode_client_frame(frame) if isinstance(frame, bytes) else frame):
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
        if connection.session is None and number not in self._open:
            return
        self._spent[number] = connection
        if handled < len(backlog):
            connection.backlog = backlog[handled:]
            if connection.waits and self._client_requests.waits_for_filter(connection):
                self._behind.pop(number, None)
                self._parked[number] = connection
            else:
                self._behind[number] = connection
            self._connections.pause(connection)
            return
        connection.backlog = ()
        if connection.paused:  # true of every connection that was behind
            self._behind.pop(number, None)
            if connection.ended:
                self._connections.remove(connection)
            elif connection.full_ms is None:
                self._connections.resume(connection)

    def next_round(self) -> None:
        """Begin a round: give out allowances, and go on with those who are behind."""
        if not self._spent and not self._behind:
            return
        turn = TURN_US
        if self._behind:
            turn = min(TURN_US, max(TURN_US_MIN, ROUND_US // len(self._behind)))
        spent, self._spent = self._spent, {}
        for number, connection in spent.items():
            connection.allowance = turn if connection.allowance >= 0 else connection.allowance + turn
            if connection.allowance < TURN_US:
                self._spent[number] = connection
        if not self._behind:
            return
        may_go_on = not self._membership.recovering and not self._changes.full and not self._validity.full
        left = ROUND_US_MOST
        for number, connection in list(self._behind.items()):
            if left <= 0:
                break
            connection.waits = connection.waits and not may_go_on
            if number in self._behind:
                # A client that has to wait because of those before it keeps its place, and so is first the next time.
                if connection.allowance > 0 and not connection.waits:
                    del self._behind[number]
                before = connection.allowance
                self.work(connection)
                left -= before - connection.allowance
        if self.has_more():
            self._out.append(Again())

    def has_more(self) -> bool:
        """Tell whether some client's frames wait for nothing but the next round."""
        return any(
            connection.full_ms is None and not connection.waits and not connection.awaits_login
            for connection in self._behind.values()
        )

    def unpark(self) -> None:
        """Try the frames again that wait for a filter, as time has passed or the worker is done."""
        self._behind |= self._parked
        self._parked.clear()

    def remove(self, number: int) -> None:
        """The connection is no more."""
        self._behind.pop(number, None)
        self._parked.pop(number, None)
        self._spent.pop(number, None)
