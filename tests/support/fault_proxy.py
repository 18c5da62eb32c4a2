"""A TCP proxy that injects network faults between clients and a connection point.

    async with FaultProxy(tcp_connector("127.0.0.1", 7400)) as proxy:
        async with connect(proxy.url) as client:
            proxy.up.delay_s = 0.1      # from now on, on every connection
            ...
            proxy.reset()               # now

The settings `up` (client to server) and `down` apply to all connections until they are changed or `heal` clears them.
They never lose or reorder bytes:

    delay_s, jitter_s   fixed delay and maximum random extra delay per chunk
    slice_bytes         split data into chunks of this size, one per event loop iteration
    bytes_per_s         bandwidth limit

Methods inject one-time faults into the current connections or the next one:

    reset()             reset both ends
    cut(up=n)           reset the next connection after exactly n bytes in that direction
    go_silent()         discard all traffic without closing, which leaves connections half-open
    deliver_late()      reset clients, and deliver data buffered since `hold()` on the old connection after
                        the new connection's first frame, so that publications arrive twice
    replay(n)           resend the last n frames that `only` accepts after the next connection's first frame.
                        This violates sequence numbering unless all of them were acknowledged

Frames follow `cluster.wire.frames`: a little-endian uint32 length, then the body.
"""

import asyncio
import contextlib
import random
import socket
import struct
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, fields
from types import TracebackType

Connector = Callable[[Callable[[], asyncio.Protocol]], Awaitable[asyncio.Transport]]

FRAMES_KEPT = 64
_LENGTH = struct.Struct("<I")
_RESET = struct.pack("ii", 1, 0)
"""SO_LINGER with a zero timeout, which makes close() send a TCP reset."""


@dataclass
class Settings:
    """Delay, fragmentation and bandwidth limit for one direction of traffic."""

    delay_s: float = 0.0
    jitter_s: float = 0.0
    slice_bytes: int | None = None
    bytes_per_s: float | None = None

    def clear(self) -> None:
        """Restore the defaults, which inject no faults."""
        for one in fields(self):
            setattr(self, one.name, one.default)


class FaultProxy:
    """A loopback proxy that opens one upstream connection per client connection.

    `upstream` opens a transport to the connection point. `accepted` counts client connections so far.
    """

    def __init__(self, upstream: Connector, *, rng: random.Random | None = None) -> None:
        self._upstream = upstream
        self._rng = rng or random.Random(0)
        self.up = Settings()
        self.down = Settings()
        self.accepted = 0
        self._relays: set[_Relay] = set()
        self._cuts: deque[tuple[int | None, int | None]] = deque()
        self._recent: deque[bytes] = deque(maxlen=FRAMES_KEPT)
        self._replay: list[bytes] = []
        self._late: list[_Relay] = []

    async def __aenter__(self) -> FaultProxy:
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(lambda: _Relay(self).client, "127.0.0.1", 0)
        self.port: int = self._server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._server.close()
        relays = list(self._relays)
        for relay in relays:
            relay.end()
        await asyncio.gather(*(relay.over() for relay in relays))
        await self._server.wait_closed()

    @property
    def url(self) -> str:
        """The URL that clients connect to."""
        return f"kittiwake://127.0.0.1:{self.port}"

    @property
    def alive(self) -> int:
        """The number of connections that still forward data."""
        return sum(not relay.silent and not relay.client.lost for relay in self._relays)

    # Faults

    def heal(self) -> None:
        """Clear the settings and cancel scheduled faults. Half-open connections stay half-open."""
        self.up.clear()
        self.down.clear()
        self._cuts.clear()
        self._replay.clear()

    def reset(self) -> None:
        """Reset every connection, at both ends."""
        for relay in list(self._relays):
            relay.end()

    def cut(self, *, up: int | None = None, down: int | None = None) -> None:
        """Reset a future connection after this many bytes. Each call applies to one connection, in order."""
        self._cuts.append((up, down))

    def go_silent(self) -> None:
        """Make the current connections half-open: discard their data and do not propagate closes."""
        for relay in self._relays:
            relay.silent = True

    def hold(self) -> None:
        """Buffer client data on the current connections for `deliver_late`."""
        for relay in self._relays:
            relay.up.held = bytearray() if relay.up.held is None else relay.up.held

    def deliver_late(self) -> None:
        """Reset held clients, and forward their buffered data after the next connection's first frame."""
        for relay in list(self._relays):
            if relay.up.held is not None:
                self._late.append(relay)
                relay.client.abort()

    def replay(self, count: int, only: Callable[[bytes], bool] = lambda body: True) -> int:
        """Resend the last `count` frames after the next connection's first frame, and return their number.

        `only` selects frames by their body.
        """
        chosen = [frame for frame in self._recent if only(frame[_LENGTH.size :])]
        self._replay = chosen[-count:] if count else []
        return len(self._replay)

    # Callbacks from relays

    def began(self, relay: _Relay) -> tuple[int | None, int | None]:
        """Register a new connection. Return the byte counts (up, down) at which to reset it."""
        self.accepted += 1
        self._relays.add(relay)
        return self._cuts.popleft() if self._cuts else (None, None)

    def ended(self, relay: _Relay) -> None:
        """Unregister a connection once both its sockets are closed."""
        self._relays.discard(relay)

    def said(self, frame: bytes, *, first: bool) -> bytes:
        """Record a frame from a client, and return any bytes to inject after it."""
        if not first:
            self._recent.append(frame)
            return b""
        again, self._replay = b"".join(self._replay), []
        late, self._late = self._late, []
        for relay in late:
            relay.arrive_late()
        return again


class _End(asyncio.Protocol):
    """One of the two sockets of a proxied connection."""

    def __init__(self, relay: _Relay) -> None:
        self._relay = relay
        self.transport: asyncio.Transport | None = None
        self.lost = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport), "a stream"
        self.transport = transport
        if self._relay.client is self:
            self._relay.begin()

    def data_received(self, data: bytes) -> None:
        self._relay.way_from(self).feed(data)

    def connection_lost(self, exception: Exception | None) -> None:
        self.lost = True
        self._relay.end_lost()

    def write(self, data: bytes) -> None:
        if self.transport is not None and not self.lost and not self.transport.is_closing():
            self.transport.write(data)

    def abort(self) -> None:
        """Abort the transport, with a TCP reset if it is a real socket."""
        if self.transport is None or self.lost:
            return
        own: socket.socket | None = self.transport.get_extra_info("socket")
        if own is not None:
            with contextlib.suppress(OSError):
                own.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
        self.transport.abort()


class _Relay:
    """A proxied connection: the client socket, the server socket and both directions of traffic."""

    def __init__(self, proxy: FaultProxy) -> None:
        self.proxy = proxy
        self.silent = False
        self.client = _End(self)
        self.server = _End(self)
        self.up = _Way(self, self.server, proxy.up, watch=True)
        self.down = _Way(self, self.client, proxy.down, watch=False)
        self._tasks: list[asyncio.Task[None]] = []
        self._ending = False

    def begin(self) -> None:
        """Open the upstream connection for a new client and start forwarding."""
        self.up.cut_after, self.down.cut_after = self.proxy.began(self)
        self._tasks = [asyncio.create_task(self._open()), asyncio.create_task(self.down.run())]

    async def _open(self) -> None:
        try:
            await self.proxy._upstream(lambda: self.server)
        except OSError:
            self.end()
            return
        if self._ending:
            self.server.abort()
            return
        await self.up.run()

    def way_from(self, end: _End) -> _Way:
        """Return the direction of traffic that reads from this socket."""
        return self.up if end is self.client else self.down

    def end_lost(self) -> None:
        """Propagate one socket's close after pending data, unless the connection is half-open or held."""
        if self.client.lost and (self.server.lost or self.server.transport is None):
            self._gone()
        elif self.silent or self in self.proxy._late:
            pass
        elif self.client.lost:
            self.up.close()
        else:
            self.down.close()

    def arrive_late(self) -> None:
        """Send the buffered data to the server, then close the upstream direction."""
        held, self.up.held = self.up.held, None
        if held:
            self.server.write(bytes(held))
        self.up.close()

    def end(self) -> None:
        """Reset both ends."""
        self._ending = True
        self.client.abort()
        self.server.abort()
        if self.server.transport is None:
            self._gone()

    def _gone(self) -> None:
        self._ending = True
        for task in self._tasks:
            if task is not asyncio.current_task():
                task.cancel()
        self.proxy.ended(self)

    async def over(self) -> None:
        """Wait for the forwarding tasks to finish."""
        await asyncio.gather(*self._tasks, return_exceptions=True)


class _Way:
    """One direction of a connection. It buffers into `held` after `hold`, and resets after `cut_after` bytes."""

    def __init__(self, relay: _Relay, target: _End, settings: Settings, *, watch: bool) -> None:
        self._relay = relay
        self._target = target
        self._settings = settings
        self._queue: deque[tuple[float, bytes]] = deque()
        self._more = asyncio.Event()
        self._closing = False
        self._free_at = 0.0
        """The delivery time of the previous chunk, which keeps chunks in order."""
        self._watch = watch
        self._partial = bytearray()
        self._first = True
        self._passed = 0
        self.held: bytearray | None = None
        self.cut_after: int | None = None

    def feed(self, data: bytes) -> None:
        """Queue received bytes for forwarding."""
        if self._relay.silent:
            return
        if self.held is not None:
            self.held += data
            return
        self._queue.append((asyncio.get_running_loop().time(), data))
        self._more.set()

    def close(self) -> None:
        """Mark the end of the input."""
        self._closing = True
        self._more.set()

    async def run(self) -> None:
        """Forward queued bytes until the connection closes."""
        loop = asyncio.get_running_loop()
        settings = self._settings
        while True:
            while not self._queue:
                if self._closing:
                    if self._target.transport is not None and not self._target.lost:
                        self._target.transport.close()
                    return
                self._more.clear()
                await self._more.wait()
            came, data = self._queue.popleft()
            jitter = self._relay.proxy._rng.uniform(0, settings.jitter_s) if settings.jitter_s else 0.0
            due = max(came + settings.delay_s + jitter, self._free_at)
            if due > loop.time():
                await asyncio.sleep(due - loop.time())
            self._free_at = due
            size = settings.slice_bytes or len(data)
            for begin in range(0, len(data), size):
                piece = data[begin : begin + size]
                if settings.bytes_per_s is not None:
                    await asyncio.sleep(len(piece) / settings.bytes_per_s)
                elif settings.slice_bytes is not None:
                    await asyncio.sleep(0)
                if not self._pass(piece):
                    return

    def _pass(self, piece: bytes) -> bool:
        """Write a chunk, and return whether the connection stays open."""
        if self._relay.silent:
            return True
        room = None if self.cut_after is None else self.cut_after - self._passed
        is_cut = room is not None and len(piece) >= room
        if is_cut:
            piece = piece[:room]
        self._passed += len(piece)
        for part in self._watched(piece) if self._watch else (piece,):
            self._target.write(part)
        if is_cut:
            # Delay the reset, which would otherwise discard data that is still in the send buffer.
            asyncio.get_running_loop().call_later(0.01, self._relay.end)
        return not is_cut

    def _watched(self, piece: bytes) -> Iterator[bytes]:
        """Split a chunk at frame boundaries, and lazily yield any bytes to inject after each frame."""
        partial = self._partial
        while piece:
            needs = _LENGTH.size if len(partial) < _LENGTH.size else _LENGTH.size + _LENGTH.unpack_from(partial)[0]
            taken, piece = piece[: needs - len(partial)], piece[needs - len(partial) :]
            partial += taken
            yield taken
            if len(partial) >= _LENGTH.size and len(partial) == _LENGTH.size + _LENGTH.unpack_from(partial)[0]:
                frame = bytes(partial)
                partial.clear()
                first, self._first = self._first, False
                yield self._relay.proxy.said(frame, first=first)
