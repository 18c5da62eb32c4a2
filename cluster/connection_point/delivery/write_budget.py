"""Bounds the notifications that a connection point writes in one round, and those that its write buffers hold.

A client with at most SMALL_BYTES to receive is served at once. All others spend the budget of a *line*, which is
ROUND_BYTES in each round. When that is spent, they wait in the line for a later round, in the order of their arrival.
Large notifications have a line of their own, so a stream of readings never waits behind a file for a whole fleet. So do
the clients that each other connection point forwards, and their lines stop while the channel to it is congested.

The budget returns with each round, whether or not anybody has read, so a client that does not read cannot keep it. Such
a client does keep what it was sent. That is only a reference to a large payload (`wire/pieces.py`), but a batch of
small ones is its own copy. So while all write buffers together hold BUFFERS_BYTES, memory is *scarce*, and a client
gets only its *allowance* in a round. That starts at SMALL_BYTES, and grows for as long as the socket takes all of it.
A fast reader thus soon has its full rate again, and any other client holds only a few kilobytes.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.records import Connection

SMALL_BYTES = 4 << 10
ROUND_BYTES = 4 << 20
"""Takes a few milliseconds to encrypt and write. A round's last client may exceed it by what it is sent."""
BUFFERS_BYTES = 32 << 20
GROWTH_DIVISOR = 8
"""An allowance grows by this fraction in a round. A client can leave about that fraction of all its bytes unwritten."""


class _LineKey(NamedTuple):
    is_large: bool  # whether the average notification has more than SMALL_BYTES
    forwarder: int | None  # `Connection.forwarded_by`


@dataclass(slots=True)
class _Line:
    left_bytes: int  # of this round's budget
    waiting: dict[int, None] = field(default_factory=dict)  # connection numbers, the longest waiting first


class WriteBudget:
    """Decides which clients are sent their notifications in this round, and how many bytes of them."""

    def __init__(self, clock: Clock, connections: dict[int, Connection], is_congested: Callable[[int], bool]) -> None:
        self._clock = clock
        self._connections = connections
        self._is_congested = is_congested
        self.lines: dict[_LineKey, _Line] = {}
        """The lines in which clients wait, or from which this round has spent."""
        self._written: dict[int, int] = {}  # the bytes of this round, by connection
        self._allowances: dict[int, int] = {}  # those that have grown since memory became scarce, by connection

    @property
    def _is_scarce(self) -> bool:
        return self._clock.unwritten_bytes >= BUFFERS_BYTES

    def write(self, connection: Connection, count: int, size: int, send: Callable[[int], int]) -> bool:
        """Call `send` and return True, or let the client wait in a line. `turns` yields it when its wait is over.

        Args:
            count: How many notifications the client has to receive.
            size: Their bytes.
            send: Sends notifications until they reach the given number of bytes, and returns their bytes.
        """
        number, line = connection.number, self._line(connection, count, size)
        written = self._written.get(number, 0)
        allowance = self._allowances.get(number, SMALL_BYTES) if self._is_scarce else ROUND_BYTES
        if written + size > SMALL_BYTES and (line.left_bytes <= 0 or written >= allowance):
            line.waiting[number] = None
            return False
        sent = send(max(allowance - written, 1))
        line.left_bytes -= sent
        self._written[number] = written + sent
        if written + sent >= allowance:  # the client may have credit left, so nothing else would bring it back
            line.waiting[number] = None
            if self._is_scarce:
                self._allowances[number] = min(allowance + allowance // GROWTH_DIVISOR, ROUND_BYTES)
        return True

    def spend_ahead(self, connection: Connection, count: int, size: int) -> bool:
        """Spend the budget for notifications that skip the queue. Return False if they must not go ahead of others."""
        line = self._line(connection, count, size)
        if line.waiting or line.left_bytes <= 0 or self._is_scarce:
            return False
        line.left_bytes -= size
        return True

    def _line(self, connection: Connection, count: int, size: int) -> _Line:
        key = _LineKey(size > count * SMALL_BYTES, connection.forwarded_by)
        if key not in self.lines:
            self.lines[key] = _Line(self._budget_of(key))
        return self.lines[key]

    def _budget_of(self, key: _LineKey) -> int:
        return 0 if key.forwarder is not None and self._is_congested(key.forwarder) else ROUND_BYTES

    def turns(self) -> Iterator[Connection]:
        """Yield the waiting clients for which this round's budget lasts. Serve each before asking for the next."""
        for key, line in self.lines.items():
            if line.waiting:  # nothing has spent from it yet, and its channel may have changed since the last round
                line.left_bytes = self._budget_of(key)
        # A client that joins a line meanwhile has had its turn in this round.
        for line, count in [(line, len(line.waiting)) for line in self.lines.values()]:
            for _ in range(count):
                if line.left_bytes <= 0:
                    break
                del line.waiting[number := next(iter(line.waiting))]
                if number in self._connections:
                    yield self._connections[number]

    def end_round(self) -> bool:
        """Renew the budget, and return whether clients wait for another round."""
        self._written.clear()
        self.lines = {key: line for key, line in self.lines.items() if line.waiting}
        return any(map(self._budget_of, self.lines))

    def socket_filled(self, connection: int) -> None:
        """Let a client's allowance start again, because its socket has not taken all of the last one."""
        self._allowances.pop(connection, None)

    def is_waiting(self, connection: int | None) -> bool:
        return any(connection in line.waiting for line in self.lines.values())

    def tick(self) -> None:
        """Forget closed connections. A line whose forwarder has left never moves again."""
        connections = self._connections
        for key, line in self.lines.items():
            if not self._budget_of(key):
                line.waiting = {number: None for number in line.waiting if number in connections}
        if self._allowances:
            kept = self._allowances.keys() & connections.keys() if self._is_scarce else ()
            self._allowances = {number: self._allowances[number] for number in kept}
