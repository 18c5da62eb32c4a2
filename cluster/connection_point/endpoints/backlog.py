"""The publishers whose bytes wait because the process is overloaded. They take turns, a few messages each.

A client waits in one of three *lines*. Each line is a round robin, and has its part of every batch:

    line     its clients                                        its part, if the other lines have clients
    bursts   have only just joined an older storm               half
    SDK      the other SDK clients, such as the HTTP server's   of the rest, in proportion to the clients, but
    MQTT     the other MQTT clients                             at least a quarter

So a large message, or a backend's commands, need not queue behind thousands of devices that have been flooding for
long. An SDK connection gets more than a device, because it may carry the readings of a whole fleet.

A turn may begin a packet of any size. The rest of that packet needs no further turn, and its line pays for it later.

The sockets are still read as soon as bytes arrive, so that the next read is never stuck behind them in the kernel.
A socket is paused once more than a turn's bytes are held, which bounds the memory and slows the publisher.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from cluster.messages import ClientBytes

CLIENT_BYTES: Final = 2048
"""The bytes that an MQTT client passes on in one turn. With few clients, each gets an equal part of the batch instead.

An SDK client may fill what is left of its line's part.
"""
SHORT_REST_BYTES: Final = 512
"""A shorter rest of a packet waits for the next turn if more packets follow, because a read of its own costs more."""
BURST_US: Final = 10_000_000
"""How long a client's bytes count as a burst, at most. In a younger storm, it is the storm's age at their arrival."""
QUIET_US: Final = 5_000_000
"""A storm, or a client's part in it, ends after this long without a turn."""
MQTT_CONTENDS_US: Final = 1_000_000
"""SDK clients take turns for this long after an MQTT client has waited, because their frames fill a turn at once."""
LEAST_FRACTION: Final = 0.25
LARGE_DISCOUNT: Final = 16
"""The rest of an MQTT packet costs this many times less than its size, because most of the work is per message."""


@dataclass(slots=True, eq=False)
class _Line:
    connections: dict[int, None] = field(default_factory=dict)  # in the order of their turns
    debt: int = 0
    """The bytes that the line has passed on beyond its parts of the batches."""


@dataclass(slots=True)
class _Client:
    is_mqtt: bool
    burst_until_us: int
    line: _Line
    """Where it waits, or has waited last."""
    turn_us: int = 0  # the time of its latest turn


class Backlog:
    """The unprocessed reads of one process. `set_paused` pauses or resumes a connection's socket."""

    def __init__(self, set_paused: Callable[[int, bool], None]) -> None:
        self._set_paused = set_paused
        self.missing_bytes: Callable[[int], int] = lambda _: 0
        """Returns how many bytes the packet that a connection has begun still lacks."""
        self.reads: dict[int, ClientBytes] = {}
        """The held bytes by connection, with the time since which they wait for their turn, oldest first."""
        self.paused: set[int] = set()
        self.taken_bytes = 0
        """The bytes of the turns and of the packets that they began, as charged to the lines. The caller resets it."""
        self._bursts, self._sdk, self._mqtt = self._lines = _Line(), _Line(), _Line()
        self._clients: dict[int, _Client] = {}  # those that have waited in this storm
        self._cut: list[int] = []  # the connections whose latest turn has ended within their bytes
        self._storm_began_us = 0
        self._turn_us = self._mqtt_added_us = -QUIET_US  # the times of the latest turn and the latest MQTT read

    def has_contention(self, now_us: int) -> bool:
        """Return whether clients wait, or MQTT clients have just waited, so that SDK publishers must take turns."""
        return bool(self.reads) or now_us - self._mqtt_added_us < MQTT_CONTENDS_US

    def add(self, read: ClientBytes, *, is_mqtt: bool) -> None:
        connection, data, now_us = read
        if is_mqtt:
            self._mqtt_added_us = now_us
        if (earlier := self.reads.get(connection)) is not None:
            read = ClientBytes(connection, data := earlier.data + data, earlier.now_us)
        else:
            if not self.reads and now_us - self._turn_us > QUIET_US:
                self._storm_began_us = now_us
                self._clients.clear()
            client = self._clients.get(connection)
            if client is None or now_us - client.turn_us > QUIET_US:
                burst_us = min(now_us - self._storm_began_us, BURST_US)
                client = self._clients[connection] = _Client(is_mqtt, now_us + burst_us, self._bursts)
            self._join_line(connection, client, now_us)
        self.reads[connection] = read
        if len(data) > CLIENT_BYTES and connection not in self.paused:
            self.paused.add(connection)
            self._set_paused(connection, True)

    def _join_line(self, connection: int, client: _Client, now_us: int) -> None:
        if now_us >= client.burst_until_us:
            client.line = self._mqtt if client.is_mqtt else self._sdk
        client.line.connections[connection] = None

    def wait_us(self, now_us: int) -> int:
        """Return the longest time for which a client has waited for its turn, or 0 if none waits."""
        return max(now_us - next(iter(self.reads.values())).now_us, 1) if self.reads else 0

    def take_batch(self, connections: Collection[int], count: int, size: int, now_us: int) -> list[ClientBytes]:
        """Give up to `count` of these waiting clients their turn, until they have passed on about `size` bytes.

        The other waiting clients are skipped for their subscribers' sake. If a whole line is skipped, its part stays
        unused, because the deliveries to those subscribers need that time.
        """
        ready, fractions = self._by_line(connections), self._fractions()
        parts = {line: max(int(size * fraction), 1) for line, fraction in fractions.items()}
        # If all lines are in debt, skip the batches in which none of them could pass anything on.
        batches = 1 + min(line.debt // part if line in ready else 0 for line, part in parts.items())
        # List the clients first, because a turn can move one to another line.
        turns: dict[_Line, list[int]] = {}
        spare = 0  # the turns that the earlier lines had no clients for. A smaller batch would cost more per message
        for line in filter(ready.__contains__, self._lines):
            most = spare + max(int(count * fractions[line]), 1)
            turns[line] = list(islice(ready[line], most))
            spare = most - len(turns[line])
        taken: list[ClientBytes] = []
        unused = 0
        for line in self._lines:
            # An idle line pays off its debt too, but saves nothing: what a line does not use goes to the next.
            allowed = unused + batches * parts.get(line, int(size * LEAST_FRACTION)) - line.debt
            if line in turns and allowed > 0:
                before = self.taken_bytes
                taken += self.take(turns[line], allowed, now_us)
                allowed -= self.taken_bytes - before
            line.debt = max(-allowed, 0)
            if line in turns:
                unused = max(allowed, 0)
        return taken

    def _by_line(self, connections: Collection[int]) -> Mapping[_Line, Collection[int]]:
        if len(connections) == len(self.reads):
            return {line: line.connections for line in self._lines if line.connections}
        lines: dict[_Line, list[int]] = {}
        for connection in connections:
            lines.setdefault(self._clients[connection].line, []).append(connection)
        return lines

    def _fractions(self) -> dict[_Line, float]:
        """Return the fraction of a batch for each line that has clients."""
        weights = {line: 1.0 for line in self._lines if line.connections}
        if (sdk := len(self._sdk.connections)) and (mqtt := len(self._mqtt.connections)):
            weights[self._sdk] = min(max(sdk / (sdk + mqtt), LEAST_FRACTION), 1 - LEAST_FRACTION)
            weights[self._mqtt] = 1 - weights[self._sdk]
        total = sum(weights.values())
        return {line: weight / total for line, weight in weights.items()}

    def take(self, connections: Collection[int], size: int, now_us: int) -> list[ClientBytes]:
        """Give these clients their turn, until they have passed on `size` bytes.

        The reads get the time `now_us`, because the state machine's clock must not go back by the wait.
        """
        reads, clients, taken, until = self.reads, self._clients, [], self.taken_bytes + size
        equal_bytes = max(CLIENT_BYTES, size // len(connections))
        self._turn_us = now_us
        for connection in connections:
            data, client = reads.pop(connection).data, clients[connection]
            del client.line.connections[connection]
            client.turn_us = now_us
            # The rest of a frame follows anyway, so a short turn for each SDK client would multiply the batch.
            turn_bytes = equal_bytes if client.is_mqtt else max(until - self.taken_bytes, CLIENT_BYTES)
            if len(data) > turn_bytes:
                data, reads[connection] = data[:turn_bytes], ClientBytes(connection, data[turn_bytes:], now_us)
                self._join_line(connection, client, now_us)
                self._cut.append(connection)
            elif connection in self.paused:
                self._resume(connection)
            # The NamedTuple constructor takes twice as long as tuple.__new__.
            taken.append(tuple.__new__(ClientBytes, (connection, data, now_us)))
            self.taken_bytes += len(data)
            if self.taken_bytes >= until:
                break
        return taken

    def take_rests(self, now_us: int) -> list[ClientBytes]:
        """Return the held bytes of the packets that the latest turns have begun. Call this once those are handled."""
        cut, self._cut, rests = self._cut, [], []
        for connection in cut:
            if (read := self.reads.get(connection)) is None:
                continue
            missing = self.missing_bytes(connection)
            if missing >= len(read.data):
                rests.append(self.remove(connection, now_us))
            elif missing > SHORT_REST_BYTES:
                rests.append(ClientBytes(connection, read.data[:missing], now_us))
                self.reads[connection] = read._replace(data=read.data[missing:])
            else:
                continue
            self._charge(connection, len(rests[-1].data))
        return rests

    def rest_in(self, read: ClientBytes) -> int:
        """Return how many bytes of a new read continue a packet, and so need no turn. Its client must hold none."""
        rest = min(self.missing_bytes(read.connection), len(read.data))
        self._charge(read.connection, rest)
        return rest

    def _charge(self, connection: int, size: int) -> None:
        if (client := self._clients.get(connection)) is not None:
            charged = size // LARGE_DISCOUNT if client.is_mqtt else size
            client.line.debt += charged
            self.taken_bytes += charged

    def remove(self, connection: int, now_us: int) -> ClientBytes:
        """Return all of a connection's bytes ahead of their turn."""
        if connection in self.paused:
            self._resume(connection)
        del self._clients[connection].line.connections[connection]
        return ClientBytes(connection, self.reads.pop(connection).data, now_us)

    def closed(self, connection: int) -> None:
        """Drop the state of a connection that holds no bytes."""
        self._clients.pop(connection, None)

    def _resume(self, connection: int) -> None:
        self.paused.remove(connection)
        self._set_paused(connection, False)
