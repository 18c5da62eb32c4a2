"""Whose frames are read next: no client may keep the others waiting.

Each client has an allowance of work for a round, which ends with Drained. Frames beyond it wait for the next round,
which goes on where this one stopped, and the client's socket is not read meanwhile. The frames of a client that does
not read what is written to it wait too, until it reads again. So do changes of subscriptions, while the matchers have
too many to confirm.
"""

from __future__ import annotations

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
from cluster.messages import Again, ClientBytes
from cluster.wire.codec import FrameTooLargeError, decode_client_frame
from cluster.wire.frames import Bye

ROUND_US = 2000
TURN_US_MIN = 100
"""What all clients that are behind may cost in a round, and one of them at the least (TURN_US at the most), in about
microseconds of one core; the costs are as measured. So others wait about two milliseconds for a flood, and a lone
client loads its ten thousand subscriptions with few rounds."""
ROUND_US_MOST = 5000
"""Beyond this the round ends, and those who have not had their turn are the first in the next one: each of many clients
may use more than its share for one frame."""
FRAMES_PER_US = 2
"""Cut from the stream; paid when they come, and the rest when they are handled."""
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
        self._table = table
        self._out = out
        self._connections = connections
        self._client_requests = client_requests
        self._changes = changes
        self._validity = validity
        self._behind: dict[int, Connection] = {}
        self._parked: dict[int, Connection] = {}
        self._spent: dict[int, Connection] = {}

    def closed(self, number: int) -> None:
        """The client's socket is gone."""
        connection = self._table.connections.get(number)
        if connection is None:
            return
        if connection.bodies and connection.session is not None:
            # Frames that a client sent before it left are still handled when its turn comes.
            connection.ended = True
            connection.full_ms = None
            return
        self._connections.closed(connection)

    def take(self, event: ClientBytes) -> None:
        """Take what has come of a client."""
        connection = self._table.connections.get(event.connection)
        if connection is None:
            return  # already told to close
        connection.heard_ms = self._clock.now_ms
        connection.now_us = self._clock.time_us = event.now_us
        try:
            bodies = connection.reader.feed(event.data)
        except FrameTooLargeError as error:
            self._connections.refuse_too_large(connection, error)
            return
        if bodies or not connection.reader.pending:
            connection.partial_ms = None
        if connection.reader.pending and connection.partial_ms is None:
            connection.partial_ms = self._clock.now_ms
        connection.bodies.extend(bodies)
        connection.allowance -= len(bodies) // FRAMES_PER_US
        if bodies and connection.number not in self._behind:
            self.work(connection)

    def work(self, connection: Connection) -> None:
        """Handle the frames that wait, as far as the client's allowance goes."""
        bodies = connection.bodies
        number = connection.number
        try:
            while bodies and self._may_go_on(connection):
                frame = decode_client_frame(bodies[0])
                if self._client_requests.must_wait(connection, frame):
                    connection.waits = True
                    break
                bodies.popleft()
                connection.allowance -= FRAME_US
                self._client_requests.handle(connection, frame, connection.now_us)
                if number not in self._table.connections:
                    return
        except CodecError as error:
            self._connections.refuse(connection, Bye("malformed", str(error)))
            return
        except Refusal as refusal:
            self._connections.refuse(connection, refusal.bye)
            return
        self._spent[number] = connection
        if bodies:
            if connection.waits and self._client_requests.waits_for_filter(connection):
                self._behind.pop(number, None)
                self._parked[number] = connection
            else:
                self._behind[number] = connection
            self._connections.pause(connection)
            return
        self._behind.pop(number, None)
        if connection.ended:
            self._connections.forget(connection)
        elif connection.full_ms is None:
            self._connections.resume(connection)

    def _may_go_on(self, connection: Connection) -> bool:
        return (
            connection.allowance > 0
            and connection.full_ms is None
            and not connection.waits
            and not connection.awaits_login
        )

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

    def forget(self, number: int) -> None:
        """The connection is no more."""
        self._behind.pop(number, None)
        self._parked.pop(number, None)
        self._spent.pop(number, None)
