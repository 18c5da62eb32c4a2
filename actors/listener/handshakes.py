"""TLS handshakes of clients, on a thread of their own.

A handshake takes 0.3 to 5 ms of a core, by the kind of certificate and key exchange. On the event loop, where asyncio
has them, a thousand clients that come back at once would keep the others waiting for 300 ms.

The client that spoke last is served first. In the order of their coming, as soon as clients wait for longer than they
are ready to, every handshake would be with one that has just given up, and nobody would ever get in.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
import threading
from collections.abc import Callable
from typing import Protocol

from actors.background import give_way
from actors.listener.certificate_files import CertificateFiles

HELLO_S, ANSWER_S = 5.0, 30.0
"""How long a client may take to send its first message, and the next ones: a crowd in one busy program takes a while,
and to give it up wastes what the handshake has cost. The time in which it waits for this side does not count."""
MAX_PENDING = 4096
"""Connections without a finished handshake; one more ends the oldest, which is the first to give up anyway."""
REFRESH_S = 60.0
"""How often the files are checked while no client connects, so that the expiry metric stays current."""
READ_BYTES = 64 << 10


class Handshaking(Protocol):
    """A connection whose TLS handshake is in progress."""

    def advance_handshake(self, context: ssl.SSLContext) -> Exception | None:
        """Run one handshake step on the handshake thread. Return None if the handshake is complete."""

    def handshake_advanced(self, error: Exception | None) -> None:
        """Handle the result of `advance_handshake` on the event loop."""

    def abort_handshake(self, reason: str) -> None:
        """Close the connection before its handshake is complete."""


class Handshakes:
    """Shakes hands with the clients of one connection point.

    failed:      called with the client's address and the reason when a connection ends before its handshake is done.
    read_buffer: what all connections read into, one after the other, before it is decrypted.
    _pending:   connections without a finished handshake, the oldest first, with the timer for the next message.
    _waiting:    those whose next step can be taken; the thread takes the last one. Guarded by `_changed`.
    """

    def __init__(self, files: CertificateFiles, failed: Callable[[str, str], None]) -> None:
        self.files = files
        self._failed = failed
        self.read_buffer = memoryview(bytearray(READ_BYTES))
        self._loop = asyncio.get_running_loop()
        self._pending: dict[Handshaking, asyncio.TimerHandle] = {}
        self._waiting: dict[Handshaking, None] = {}
        self._changed = threading.Condition()
        self._stopped = False
        self._thread = threading.Thread(target=self._work, name="handshakes", daemon=True)
        self._thread.start()
        self._refreshing = self._loop.call_later(REFRESH_S, self._refresh)

    def _refresh(self) -> None:
        self.files.refresh()
        self._refreshing = self._loop.call_later(REFRESH_S, self._refresh)

    def close(self) -> None:
        """End the thread, and the connections without a finished handshake."""
        self._refreshing.cancel()
        for client in list(self._pending):
            client.abort_handshake("the port is closed")
        with self._changed:
            self._stopped = True
            self._changed.notify()

    def begin(self, client: Handshaking) -> None:
        """Give a new connection its time, and the certificate that the files hold now."""
        self.files.refresh()
        if len(self._pending) >= MAX_PENDING:
            next(iter(self._pending)).abort_handshake(f"{MAX_PENDING} connections shake hands")
        self.wait(client, HELLO_S)

    def wait(self, client: Handshaking, seconds: float) -> None:
        """Give a client so long for its next message."""
        late = f"the next message of the handshake has not come within {seconds:g} s"
        self._pending[client] = self._loop.call_later(seconds, client.abort_handshake, late)

    def step(self, client: Handshaking) -> None:
        """Have the thread call `client.shake`; `client.handshake_advanced` hears of it."""
        self._pending[client].cancel()
        with self._changed:
            self._waiting[client] = None
            self._changed.notify()

    def done(self, client: Handshaking) -> None:
        """Take note that the handshake is done."""
        self._pending.pop(client).cancel()

    def lost(self, client: Handshaking, address: str, reason: str) -> None:
        """Take note that the connection has ended before."""
        self.done(client)
        with self._changed:
            self._waiting.pop(client, None)
        self._failed(address, reason)

    def _work(self) -> None:
        give_way()
        while True:
            with self._changed:
                while not self._waiting and not self._stopped:
                    self._changed.wait()
                if self._stopped:
                    return
                client, _ = self._waiting.popitem()
            outcome = client.advance_handshake(self.files.context)
            with contextlib.suppress(RuntimeError):  # the loop has ended
                self._loop.call_soon_threadsafe(client.handshake_advanced, outcome)
