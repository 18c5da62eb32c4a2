"""Queues the accepted sockets of one port until the connection point has time for their logins.

The kernel's listen queue is too short for a fleet, and a client that overflows it waits for TCP's doubling retries. So
that queue is emptied into this one, as far as file descriptors are free. A queued socket has no transport, TLS state
or buffer. Sockets are admitted in order, so that a client's earlier connection cannot take over its later one, except:

* A client that has given up is skipped. Otherwise a wait above the clients' timeout would let no login succeed.
* While many logins are incomplete, a socket waits aside for its first byte, instead of evicting one of them.
* A TLS port that is far behind takes the newest first, as `handshakes.py` does and explains.
"""

import asyncio
import select
import socket
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

from actors.broker.listener.acceptor import ACCEPTS_MAX, PAUSE_S, PER_TURN, Acceptor
from actors.broker.listener.handshakes import MAX_PENDING, Handshakes
from actors.broker.listener.socket_passing import PassedSocket

BATCH_MAX, BATCH_DIVISOR = 64, 128  # a turn handles 1/128 of the queue, up to 64 connections
ADMITTED_PER_S = 400
"""The long turns of a saturated process admit more connections, up to BATCH_MAX, so that they reach this rate."""
CROWDED = 0.5
"""The used fraction of `client_limits.waiting_clients`, or of the TLS handshakes, from which admission slows down."""
SILENT_S = 10.0
"""How long a socket waits aside for its first byte."""
STALE_S = 1.0
"""The wait after which a client may have given up. Earlier, closing without a login counts as a failure."""
_ENDED = getattr(select, "POLLRDHUP", 0) | select.POLLHUP  # the poll events of a peer that has closed
_CONNECT = 0x10  # the first byte of MQTT's CONNECT


def batch_size(queued: int, least: int) -> int:
    """Return how many connections to handle in one turn. Large batches cost less, but delay the connected clients."""
    return max(least, min(queued // BATCH_DIVISOR, BATCH_MAX))


class Queued(NamedTuple):
    accepted: socket.socket
    passed: PassedSocket  # its port and PROXY header
    since_s: float  # when it entered the lobby, by the event loop's clock


class Lobby:
    """The queue behind one Acceptor, whose pauses it obeys.

    Args:
        admit: Takes over a socket whose turn has come.
        drop: Closes and reports a socket, with the reason.
        waiting_fill: Returns the used fraction of `client_limits.waiting_clients`.
        free: Returns the number of file descriptors that are left for clients.
    """

    def __init__(
        self,
        acceptor: Acceptor,
        handshakes: Handshakes | None,
        admit: Callable[[socket.socket, PassedSocket], Awaitable[None]],
        drop: Callable[[Queued, str], None],
        waiting_fill: Callable[[], float],
        free: Callable[[], int],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._acceptor, self._handshakes = acceptor, handshakes
        self._admit, self._drop, self._waiting_fill, self._free = admit, drop, waiting_fill, free
        self._queue: deque[Queued] = deque()
        # The sockets that wait aside for their first byte, oldest first, each with its timeout.
        self._silent: OrderedDict[socket.socket, tuple[Queued, asyncio.TimerHandle]] = OrderedDict()
        self._next_turn: asyncio.Handle | None = None
        self._turn_s = 0.0  # when the last turn began, or the queue stopped being empty
        self._batch = PER_TURN
        """Grows with the queue, and keeps its size until the queue is empty."""
        acceptor.capacity = self._capacity
        if handshakes is not None:
            acceptor.pause_s = handshakes.pause_s

    @property
    def descriptors(self) -> int:
        return len(self._queue) + len(self._silent) + len(self._acceptor.connecting)

    def _capacity(self) -> int:
        # A few are always accepted, so that excess clients get a reason. A flood of failures stays in the kernel,
        # because it is admitted slowly, and would block this longer queue for minutes.
        return max(PER_TURN - len(self._queue), 0 if self._acceptor.is_flooded else self._free())

    def add(self, accepted: socket.socket, passed: PassedSocket) -> None:
        if self._silent and self._free() < 0:
            self._drop(self._take_silent(next(iter(self._silent))), "it is silent, and no file descriptor is free")
        self._enqueue(Queued(accepted, passed, self._loop.time()))

    def _enqueue(self, queued: Queued) -> None:
        self._batch = batch_size(len(self._queue), self._batch) if self._queue else PER_TURN
        self._queue.append(queued)
        if self._next_turn is None:
            self._next_turn, self._turn_s = self._loop.call_soon(self._turn), self._loop.time()

    def _turn(self) -> None:
        now_s, fill = self._loop.time(), self._waiting_fill()
        is_blocked = now_s < self._acceptor.rests_until
        if self._handshakes is not None:
            is_blocked |= self._handshakes.is_behind
            fill = max(fill, self._handshakes.descriptors / MAX_PENDING)
        due, self._turn_s = min(int((now_s - self._turn_s) * ADMITTED_PER_S), BATCH_MAX), now_s
        admissions_left = PER_TURN if fill >= CROWDED or self._acceptor.is_flooded else max(self._batch, due)
        for _ in range(0 if is_blocked else min(len(self._queue), ACCEPTS_MAX)):
            takes_newest = self._handshakes is not None and now_s - self._queue[0].since_s >= STALE_S
            accepted, passed, since_s = queued = self._queue.pop() if takes_newest else self._queue.popleft()
            poll = select.poll()
            poll.register(accepted, select.POLLIN | _ENDED)
            events = sum(mask for _, mask in poll.poll(0))  # 0 if the client is connected, but has sent nothing
            if events & _ENDED and now_s - since_s >= STALE_S and not self._may_have_published(queued):
                self._drop(queued, "the client has left while it waited behind other new connections")
            elif not events and fill >= CROWDED and now_s - since_s < SILENT_S:
                self._silent[accepted] = queued, self._loop.call_at(since_s + SILENT_S, self._wake, accepted)
                self._loop.add_reader(accepted.fileno(), self._wake, accepted)
            elif not events and fill >= 1:
                self._drop(queued, f"it was silent for {SILENT_S:g} s, and too many logins are incomplete")
            else:
                self._acceptor.start(partial(self._admit, accepted, passed))
                if not (admissions_left := admissions_left - 1):
                    break
        pause_s = PAUSE_S if is_blocked or fill >= CROWDED else 0
        self._next_turn = self._loop.call_later(pause_s, self._turn) if self._queue else None

    def _may_have_published(self, queued: Queued) -> bool:
        """Return whether a client has sent more than its login. MQTT allows publishing and leaving before CONNACK."""
        try:
            data = queued.accepted.recv(1 << 14, socket.MSG_PEEK)
        except OSError:
            return False
        if len(data) < 4 or self._handshakes is not None:
            return False
        if not queued.passed.port[0]:  # not MQTT: the SDK's frames begin with a four-byte length
            return len(data) > 4 + int.from_bytes(data[:4], "little")
        # An MQTT packet has a type byte, and then its remaining length with seven bits in each byte.
        size = 2 + data[1] if data[1] < 128 else 3 + (data[1] & 127) + (data[2] << 7)
        return data[0] == _CONNECT and len(data) != size

    def _wake(self, accepted: socket.socket) -> None:
        self._enqueue(self._take_silent(accepted))

    def _take_silent(self, accepted: socket.socket) -> Queued:
        queued, timer = self._silent.pop(accepted)
        timer.cancel()
        self._loop.remove_reader(accepted.fileno())
        return queued

    def close(self) -> None:
        self._queue.extend(map(self._take_silent, list(self._silent)))
        while self._queue:
            self._queue.pop().accepted.close()
