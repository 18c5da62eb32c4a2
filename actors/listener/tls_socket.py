"""TLS for one client's connection, between the TCP transport and the ClientSocket, for which it is the transport.

The ClientSocket is told of the connection when the handshake is done. From then on it works as it does without TLS. A
connection takes 21 kB; asyncio's own TLS takes 290 kB, that of uvloop 26 kB.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from typing import Any

from actors.listener.client_socket import ClientSocket
from actors.listener.handshakes import ANSWER_S, Handshakes

HELLO_BYTES = 64 << 10
"""How much a client may send before the handshake is done; its first message has up to 2 kB."""


def _begins_tls(data: memoryview) -> bool:
    """Tell whether a client's first bytes can be those of TLS, which begins with 22, 3, and 1 or 3.

    Without TLS a client begins with the size of its first frame. The third byte of that is 0, as the frame is shorter
    than 64 kB.
    """
    return data[0] == 22 and (len(data) < 3 or data[2] != 0)


class TlsSocket(asyncio.BufferedProtocol):
    """One connection. The thread of the handshakes runs `shake`; meanwhile the event loop leaves the TLS object alone.

    _early: what the client has sent meanwhile.
    """

    def __init__(self, handshakes: Handshakes, client: ClientSocket) -> None:
        self._handshakes = handshakes
        self._client = client
        self._tcp: asyncio.Transport  # from `connection_made` on
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls: ssl.SSLObject | None = None
        self._early = b""
        self._is_shaking = False
        self._is_open = False
        self._is_paused = False
        self._reason = "the client has left before the handshake"

    # What the TCP transport calls ----------------------------------------------------------------------------------

    def connection_made(self, transport: Any) -> None:
        """Wait for the client's first message."""
        self._tcp = transport
        self._handshakes.begin(self)

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the buffer that the next bytes are read into."""
        del sizehint
        return self._handshakes.read_buffer

    def buffer_updated(self, nbytes: int) -> None:
        """Decrypt what has come, or go on with the handshake."""
        data = self._handshakes.read_buffer[:nbytes]
        if self._is_open:
            self._incoming.write(data)
            self._read()
            return
        if self._tls is None and not self._is_shaking and not _begins_tls(data):
            self._refuse_plain()
            return
        self._early += data
        if len(self._early) > HELLO_BYTES:
            self.abort_handshake(f"more than {HELLO_BYTES} bytes before the end of the handshake")
        elif not self._is_shaking:
            self._step()

    def connection_lost(self, exc: Exception | None) -> None:
        """Tell whoever has the connection."""
        if self._is_open:
            self._client.connection_lost(exc)
        else:
            self._handshakes.lost(self, self._address, self._reason)

    def pause_writing(self) -> None:
        """Tell the client's socket that too much waits."""
        if self._is_open:
            self._client.pause_writing()

    def resume_writing(self) -> None:
        """Tell the client's socket that there is room again."""
        if self._is_open:
            self._client.resume_writing()

    # The handshake -------------------------------------------------------------------------------------------------

    def abort_handshake(self, reason: str) -> None:
        """End the connection before its handshake is done."""
        self._reason = reason
        self._tcp.abort()

    def _refuse_plain(self) -> None:
        """Tell a client without TLS what is wrong, in the protocol that it speaks."""
        self._reason = "the client does not speak TLS"
        self._tcp.write(self._client.WITHOUT_TLS)
        self._tcp.close()

    def _step(self) -> None:
        self._incoming.write(self._early)
        self._early = b""
        self._is_shaking = True
        self._handshakes.step(self)

    def advance_handshake(self, context: ssl.SSLContext) -> Exception | None:
        """Take the next step of the handshake; return why it is not done, None if it is. Runs in the thread."""
        try:
            if self._tls is None:
                self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
            self._tls.do_handshake()
        except Exception as error:  # whatever it is ends this connection alone, and not the thread
            return error
        return None

    def handshake_advanced(self, error: Exception | None) -> None:
        """Go on after a step of the handshake. error: what `shake` has returned."""
        self._is_shaking = False
        if self._tcp.is_closing():
            return
        self._send()  # an alert, if it has failed
        if error is None:
            self._open()
        elif not isinstance(error, ssl.SSLWantReadError):
            reason = getattr(error, "reason", None) or str(error)
            self._reason = f"no TLS: {reason.replace('_', ' ').lower()}"
            self._tcp.close()
        else:
            self._reason = "the client has left during the handshake; it may have refused the certificate"
            if self._early:
                self._step()
            else:
                self._handshakes.wait(self, ANSWER_S)

    def _open(self) -> None:
        assert self._tls is not None, "open without a handshake"
        protocol = self._tls.selected_alpn_protocol()
        if protocol not in self._client.ALPN:
            self._reason = f"the client speaks {protocol}"
            self.close()
            return
        self._handshakes.done(self)
        self._is_open = True
        self._client.connection_made(self)
        self._incoming.write(self._early)
        self._early = b""
        self._read()

    @property
    def _address(self) -> str:
        peer = self._tcp.get_extra_info("peername")
        return str(peer[0]) if peer else ""

    # Decrypting and encrypting -------------------------------------------------------------------------------------

    def _read(self) -> None:
        """Hand on what can be decrypted, unless the client's socket is paused."""
        assert self._tls is not None, "read before the handshake"
        more = True
        while more and not self._is_paused and not self.is_closing():
            buffer = self._client.get_buffer(-1)
            filled = 0
            ended = False
            try:
                while more and filled < len(buffer) and not ended:
                    count: Any = self._tls.read(len(buffer) - filled, buffer[filled:])
                    filled += count
                    ended = not count
                    # To ask is quicker than to be told by an exception.
                    more = bool(self._incoming.pending or self._tls.pending())
            except ssl.SSLWantReadError:
                more = False
            except ssl.SSLError:  # what has come is damaged
                self.abort()
                return
            if filled:
                self._client.buffer_updated(filled)
            if ended:
                self.close()
        self._send()  # an answer to a change of keys

    def _send(self) -> None:
        if self._outgoing.pending:
            self._tcp.write(self._outgoing.read())

    # What the client's socket calls, as of any transport -----------------------------------------------------------

    def write(self, data: bytes) -> None:
        """Encrypt and write."""
        assert self._tls is not None, "written before the handshake"
        rest = memoryview(data)
        try:
            while rest:
                rest = rest[self._tls.write(rest) :]
        except ssl.SSLError:  # the client has broken the protocol, which is noticed at the next reading as well
            self.abort()
        else:
            self._send()

    def pause_reading(self) -> None:
        """Read nothing more."""
        self._is_paused = True
        self._tcp.pause_reading()

    def resume_reading(self) -> None:
        """Read again, first what has come before the pause."""
        self._is_paused = False
        self._tcp.resume_reading()
        asyncio.get_running_loop().call_soon(self._read)

    def set_write_buffer_limits(self, high: int) -> None:
        """Say how many bytes may wait before the client's socket hears `pause_writing`."""
        self._tcp.set_write_buffer_limits(high=high)

    def get_write_buffer_size(self) -> int:
        """Return how many bytes wait to be written."""
        return self._tcp.get_write_buffer_size()

    def get_extra_info(self, name: str) -> Any:
        """Return what is known of the connection; `ssl_object` for its certificate."""
        return self._tls if name == "ssl_object" else self._tcp.get_extra_info(name)

    def can_write_eof(self) -> bool:
        """Tell that the client hears of the end in TLS's own way."""
        return False

    def is_closing(self) -> bool:
        """Tell whether the connection is closed, or about to be."""
        return self._tcp.is_closing()

    def close(self) -> None:
        """Say that this is the end, and close when what was written has gone out."""
        if self._tls is not None and not self.is_closing():
            with contextlib.suppress(ssl.SSLError):  # the client need not say so too
                self._tls.unwrap()
            self._send()
        self._tcp.close()

    def abort(self) -> None:
        """Close at once."""
        self._tcp.abort()
