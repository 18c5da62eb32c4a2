"""Answers `GET /ready`, which load balancers use to decide whether a machine gets clients.

The answer is about the machine. All its connection points share the readiness port, and the kernel gives a request to
any of them. So each announces its state to the others, and one that cannot serve still answers 200 if another can.

The port is separate from the client ports and speaks plain HTTP, so that probes need no certificate, and get a reason
while the client ports are closed.

A thread answers, because an overloaded event loop would answer late. The load balancer would then take the machine for
dead, and cut off all its clients.
"""

import asyncio
import contextlib
import socket
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from http import HTTPStatus
from typing import Any

from actors.broker.listener.proxies import Proxies
from actors.broker.listener.shared_acceptor import SharedAcceptor
from actors.broker.listener.siblings import Siblings

READY, STARTING, LEAVING = "ready", "starting", "leaving"
GRACEFUL = b"leaving=404"
"""The query that changes the status of a leaving machine to 404. HAProxy then keeps the machine's connections open."""
EXPECTING, EXPECT_S = "expecting", 5.0
"""A machine that expects moving clients reports a higher weight for this long, in reply to HAProxy's agent check."""
EXPECTING_FACTOR = 5
"""How much higher that weight is. It is moderate, because other clients that connect meanwhile are attracted too."""
REQUEST_BYTES = 8192
REQUEST_S = 2.0
REQUESTS_MAX = 256
"""Maximum number of incomplete requests. One more closes the oldest."""


class Readiness:
    """One connection point's state, and its end of the machine's readiness port."""

    def __init__(self, siblings: Siblings, proxies: Sequence[str], refused: Callable[[str, str], None]) -> None:
        self._siblings = siblings
        call_in_loop: Callable[..., Any] = asyncio.get_running_loop().call_soon_threadsafe
        self._proxies = Proxies(proxies, partial(call_in_loop, refused))
        self._address = ""
        self._state = STARTING
        self._announcement: socket.socket | None = None  # shows `_state` to the others while it is open (`siblings.py`)
        self._expecting: list[socket.socket] = []  # the announcements of EXPECTING, oldest first
        self._thread: threading.Thread | None = None
        self._closed: Future[None] = Future()
        self._pending: dict[asyncio.Timeout, None] = {}
        """The time limits of the incomplete requests, oldest first."""

    async def listen(self, host: str, port: int) -> None:
        """Start answering requests. Raises OSError."""
        self._address = f"{host} port {port}"
        bound: Future[None] = Future()
        self._thread = threading.Thread(target=asyncio.run, args=[self._run(host, port, bound)], daemon=True)
        self._thread.start()
        await asyncio.shield(asyncio.wrap_future(bound))

    async def _run(self, host: str, port: int, bound: Future[None]) -> None:
        with contextlib.closing(SharedAcceptor(self._serve, self._siblings)) as acceptor:
            try:
                await acceptor.bind(host, port)
                acceptor.open()
            except Exception as error:
                bound.set_exception(error)
            else:
                bound.set_result(None)
                await asyncio.wrap_future(self._closed)

    def set_state(self, state: str) -> None:
        """Set this connection point's state: READY, or the reason why it accepts no clients."""
        if state == self._state:
            return
        former, self._announcement = self._announcement, self._siblings.announce(f"{self._address} {state}")
        self._state = state
        if former is not None:
            former.close()

    def attract(self) -> None:
        """Ask the load balancer to prefer this machine for a while."""
        with contextlib.suppress(OSError):  # out of descriptors, so more clients are not welcome
            self._expecting.append(self._siblings.announce(f"{self._address} {EXPECTING}"))
            asyncio.get_running_loop().call_later(EXPECT_S, lambda: self._expecting.pop(0).close())

    def close(self) -> None:
        for announcement in self._expecting:
            announcement.close()
        if self._thread is not None and not self._closed.done():
            self._closed.set_result(None)
            self._thread.join()
        if self._announcement is not None:
            self._announcement.close()

    def _machine_state(self) -> str:
        for state in (READY, LEAVING):
            if self._state == state or self._siblings.is_announced(f"{self._address} {state}"):
                return state
        return self._state

    def _weight(self) -> int:
        """Return the machine's weight, with which all connection points get equally many clients."""
        points = max(len(self._siblings.names_of(f"{self._address} {READY}")), 1)
        return points * (EXPECTING_FACTOR if self._siblings.is_announced(f"{self._address} {EXPECTING}") else 1)

    def _response(self, request: bytes) -> bytes:
        method, target, *_ = *request.partition(b"\n")[0].split(), b"", b""
        if method == b"WEIGHT":
            return b"%d%%\n" % (100 * self._weight())
        path, _, query = target.partition(b"?")
        if path != b"/ready" or query not in (b"", GRACEFUL):
            status, text = HTTPStatus.BAD_REQUEST, "this port answers only /ready"
        elif method not in (b"GET", b"HEAD", b"OPTIONS"):
            status, text = HTTPStatus.METHOD_NOT_ALLOWED, "use GET"
        elif (text := self._machine_state()) == READY:
            status = HTTPStatus.OK
        else:
            status = HTTPStatus.NOT_FOUND if query and text == LEAVING else HTTPStatus.SERVICE_UNAVAILABLE
        head = (
            f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Length: {len(text) + 1}\r\n"
            "Content-Type: text/plain\r\nAllow: GET, HEAD, OPTIONS\r\n"
            "Cache-Control: no-store\r\nConnection: close\r\n\r\n"
        )
        return (head if method == b"HEAD" else f"{head}{text}\n").encode()

    async def _serve(self, accepted: socket.socket) -> None:
        if len(self._pending) >= REQUESTS_MAX:
            oldest = next(iter(self._pending))
            del self._pending[oldest]
            with contextlib.suppress(RuntimeError):  # it is already expiring
                oldest.reschedule(0)
        with accepted:  # the Acceptor ignores the TimeoutError, which is an OSError
            async with asyncio.timeout(REQUEST_S) as limit:
                self._pending[limit] = None
                try:
                    await self._answer(accepted)
                finally:
                    self._pending.pop(limit, None)

    async def _answer(self, accepted: socket.socket) -> None:
        if await self._proxies.header_of(accepted, is_required=False) is None:
            return
        loop, request = asyncio.get_running_loop(), b""
        while b"\n\r\n" not in request and b"\n\n" not in request:
            data = await loop.sock_recv(accepted, REQUEST_BYTES)
            request += data
            if not data or len(request) > REQUEST_BYTES:
                return
        await loop.sock_sendall(accepted, self._response(request))
