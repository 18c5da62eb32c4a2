"""The MQTT clients whose bytes wait because the process is overloaded. They take turns, a few messages each.

Their sockets are still read as soon as bytes arrive, so that the next read is never stuck behind them in the kernel.
A socket is paused once more than a turn's bytes are held, which bounds the memory and slows the publisher.
"""

from collections.abc import Callable, Collection

from cluster.messages import ClientBytes

CLIENT_BYTES = 2048
"""The bytes that a client passes on in one turn. With few clients, each gets an equal part of the batch instead."""


class Backlog:
    """A round-robin queue of unprocessed reads. `set_paused` pauses or resumes a connection's socket."""

    def __init__(self, set_paused: Callable[[int, bool], None]) -> None:
        self._set_paused = set_paused
        self.reads: dict[int, ClientBytes] = {}
        """The held bytes by connection, in the order of their turns, with the time since which they wait for it."""
        self.paused: set[int] = set()
        self.taken_bytes = 0
        self.missing: Callable[[int], int] = lambda _: 0

    def add(self, read: ClientBytes) -> None:
        connection, data, _ = read
        if (earlier := self.reads.get(connection)) is not None:
            read = ClientBytes(connection, data := earlier.data + data, earlier.now_us)
        self.reads[connection] = read
        if len(data) > CLIENT_BYTES and connection not in self.paused:
            self.paused.add(connection)
            self._set_paused(connection, True)

    def wait_us(self, now_us: int) -> int:
        """Return how long the next client has waited for its turn, or 0 if none waits."""
        return max(now_us - next(iter(self.reads.values())).now_us, 1) if self.reads else 0

    def take(self, connections: Collection[int], size: int, now_us: int) -> list[ClientBytes]:
        """Give these clients their turn, until they have passed on `size` bytes.

        The reads get the time `now_us`, because the state machine's clock must not go back by the wait.
        """
        reads, taken, until = self.reads, [], self.taken_bytes + size
        turn_bytes = max(CLIENT_BYTES, size // len(connections))
        for connection in connections:
            data = reads.pop(connection).data
            if len(data) > turn_bytes and len(data) > (cut := turn_bytes + self.missing(connection)):
                data, reads[connection] = data[:cut], ClientBytes(connection, data[cut:], now_us)
            elif connection in self.paused:
                self._resume(connection)
            # The NamedTuple constructor takes twice as long as tuple.__new__.
            taken.append(tuple.__new__(ClientBytes, (connection, data, now_us)))
            self.taken_bytes += len(data)
            if self.taken_bytes >= until:
                break
        return taken

    def remove(self, connection: int, now_us: int) -> ClientBytes:
        """Return all of a connection's bytes ahead of their turn."""
        if connection in self.paused:
            self._resume(connection)
        return ClientBytes(connection, self.reads.pop(connection).data, now_us)

    def _resume(self, connection: int) -> None:
        self.paused.remove(connection)
        self._set_paused(connection, False)
