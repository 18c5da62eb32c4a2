"""TLS for one client connection. It sits between the TCP transport and the ClientSocket, and acts as its transport.

The ClientSocket sees the connection only after the handshake, and then works as it does without TLS. A connection uses
21 kB, compared with 290 kB for asyncio's TLS and 26 kB for uvloop's.
"""

import asyncio
import contextlib
import socket
import ssl
import struct
from enum import Enum, auto
from typing import Any

from actors.broker.listener.client_socket import ClientSocket
from actors.broker.listener.handshakes import ANSWER_S, Handshakes
from actors.broker.listener.tls_contexts import TlsContexts
from cluster.wire.proxy_header import UNLISTED, begins_header

HELLO_BYTES = 64 << 10
"""Maximum bytes buffered before the handshake completes. A ClientHello has up to 2 kB."""
RECORD_BYTES = 4 << 10
"""How much is encrypted at a time. A connection's buffer for outgoing records never shrinks again."""


def _begins_tls(data: memoryview) -> bool:
    """Return whether a client's first bytes look like the start of a TLS handshake.

    TLS starts with the bytes 22, 3, and 1 or 3. A plaintext client starts with a frame length, whose third byte is 0.
    """
    return data[0] == 22 and (len(data) < 3 or data[2] != 0)


def _cause_of(error: Exception) -> str:
    return (getattr(error, "reason", None) or str(error)).replace("_", " ").lower()


def encrypt(session: ssl.SSLObject, outgoing: ssl.MemoryBIO, data: bytes) -> bytes:
    """Return the records for `data`, after any reply to a key update. Raises SSLError."""
    if len(data) <= RECORD_BYTES:  # a memory buffer always takes a whole record
        session.write(data)
        return outgoing.read()
    view, records = memoryview(data), []
    for start in range(0, len(view), RECORD_BYTES):
        session.write(view[start : start + RECORD_BYTES])
        records.append(outgoing.read())
    return b"".join(records)


class Stage(Enum):
    AWAITING = auto()
    """The handshake needs the client's next message."""
    STEPPING = auto()
    """A handshake step is queued or runs on the thread, so the event loop must not touch the TLS object."""
    OPEN = auto()
    """The handshake is complete, and the ClientSocket has the connection."""
    HALF_CLOSED = auto()
    """The broker has sent close_notify, and discards the client's input."""


_ESTABLISHED = Stage.OPEN, Stage.HALF_CLOSED


class TlsSocket(asyncio.BufferedProtocol):
    """One TLS connection. It alternates between the first two stages, and then passes through the others."""

    def __init__(self, handshakes: Handshakes, client: ClientSocket) -> None:
        self._handshakes = handshakes
        self._client = client
        self._tcp: asyncio.Transport  # set in `connection_made`
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls: ssl.SSLObject | None = None
        self._early = b""
        """Bytes received while a handshake step is queued or running."""
        self._stage = Stage.AWAITING
        self._has_left = False  # whether the client has closed its side during a step
        self._is_paused = False
        self._reason = "the client has left before the handshake"  # what is reported if the connection ends now

    # Callbacks from the TCP transport ------------------------------------------------------------------------------

    def connection_made(self, transport: Any) -> None:
        """Wait for the client's first message."""
        self._tcp = transport
        self._handshakes.begin(self, is_mqtt=self._client.PROTOCOL == "mqtt")

    def get_buffer(self, sizehint: int) -> memoryview:
        del sizehint
        return self._handshakes.read_buffer

    def buffer_updated(self, nbytes: int) -> None:
        """Decrypt the received bytes, or continue the handshake."""
        data = self._handshakes.read_buffer[:nbytes]
        if self._stage in _ESTABLISHED:
            if self._stage is Stage.OPEN:
                self._incoming.write(data)
                self._read()
                self._send()  # reply to a key update, if any
            return
        if self._tls is None and self._stage is Stage.AWAITING and not _begins_tls(data):
            self._refuse_plain(UNLISTED if begins_header(data) else "the client does not speak TLS")
            return
        self._early += data
        if len(self._early) > HELLO_BYTES:
            self.abort_handshake(f"more than {HELLO_BYTES} bytes before the end of the handshake")
        elif self._stage is Stage.AWAITING:
            self._step()

    def eof_received(self) -> bool:
        """Return whether to keep the connection for a queued step, behind which a device may have sent a reading."""
        self._client.eof_received()
        self._has_left |= self._stage is Stage.STEPPING and self._tls is not None
        return self._has_left

    def connection_lost(self, exc: Exception | None) -> None:
        if self._stage in _ESTABLISHED:
            self._client.connection_lost(exc)
        else:
            self._handshakes.lost(self, self._address, self._reason)
        del self._client  # it refers back to this object, and old cycles are hardly ever freed (`process/garbage.py`)

    def pause_writing(self) -> None:
        if self._stage in _ESTABLISHED:
            self._client.pause_writing()

    def resume_writing(self) -> None:
        if self._stage in _ESTABLISHED:
            self._client.resume_writing()

    # The handshake -------------------------------------------------------------------------------------------------

    def abort_handshake(self, reason: str) -> None:
        self._reason = reason
        self._tcp.abort()

    def _refuse_plain(self, reason: str) -> None:
        """Reject a plaintext client with an error in its own protocol."""
        self._reason = reason
        self._tcp.write(self._client.WITHOUT_TLS)
        self._tcp.close()

    def _step(self) -> None:
        self._incoming.write(self._early)
        self._early = b""
        self._stage = Stage.STEPPING
        self._handshakes.step(self, is_first=self._tls is None)

    def advance_handshake(self, contexts: TlsContexts) -> Exception | None:
        """Run one handshake step on the handshake thread. Return None if complete, otherwise the exception."""
        try:
            if self._tls is None:
                self._incoming.write(hello := self._incoming.read())
                self._tls = contexts.choose(hello).wrap_bio(self._incoming, self._outgoing, server_side=True)
            self._tls.do_handshake()
        except Exception as error:  # any error must end only this connection, not the thread
            return error.with_traceback(None)  # the frames refer to the list of results, which would be a cycle
        return None

    def handshake_advanced(self, error: Exception | None) -> None:
        """Handle the result of `advance_handshake` on the event loop."""
        self._stage = Stage.AWAITING
        if self._tcp.is_closing():
            return
        is_tls_1_3 = error is None and self._tls is not None and self._tls.version() == "TLSv1.3"
        # TLS 1.3 ends with a session ticket. If the login has arrived already, the reply takes it along in one packet.
        if not (is_tls_1_3 and (self._early or self._incoming.pending)):
            self._send()  # the next handshake message, or an alert
        if error is None:
            self._open()
        elif not isinstance(error, ssl.SSLWantReadError):
            self._reason = f"no TLS: {_cause_of(error)}"
            if isinstance(error, ssl.SSLCertVerificationError):  # such as "certificate revoked", or "CRL has expired"
                self._reason += f": {error.verify_message}"
                assert self._tls is not None, "a verification without a session"
                self._handshakes.files.record_refusal(self._tls.context, error.verify_code)
            self._tcp.close()
        else:
            self._reason = "the client has left during the handshake; it may have refused the certificate"
            if self._early:
                self._step()
            else:
                self._handshakes.wait(self, ANSWER_S)
        if self._has_left and self._stage is Stage.AWAITING:
            self._tcp.close()

    def _open(self) -> None:
        assert self._tls is not None, "open without a handshake"
        protocol = self._tls.selected_alpn_protocol()
        if protocol not in self._client.ALPN:
            self._reason = f"the client speaks {protocol}"
            self.close()
            return
        self._handshakes.done(self)
        self._stage = Stage.OPEN
        self._reset_on_close(True)
        self._client.connection_made(self)
        self._incoming.write(self._early)
        self._early = b""
        self._read()

    def _reset_on_close(self, resets: bool) -> None:
        """Choose whether an MQTT connection ends with a TCP reset, which it should if this process is killed.

        libmosquitto reconnects after a reset or a close_notify, but takes an end of file without either as fatal.
        """
        if self._client.PROTOCOL == "mqtt":
            with contextlib.suppress(OSError):  # the client has already disconnected
                linger = struct.pack("ii", resets, 0)
                self._client.accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)

    @property
    def _address(self) -> str:
        peer = self._tcp.get_extra_info("peername")
        return self._client.proxied.source or (str(peer[0]) if peer else "")

    # Decrypting and encrypting -------------------------------------------------------------------------------------

    def _read(self) -> None:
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
                    more = self.has_unread  # faster than catching SSLWantReadError
            except ssl.SSLWantReadError:
                more = False
            except ssl.SSLError as error:  # the records before the damaged one are sound, and are passed on
                self.fail(error)
            if filled:
                self._client.buffer_updated(filled)
            if ended or (self._has_left and not more):
                self.close()

    def fail(self, error: ssl.SSLError) -> None:
        """Abort the connection after a damaged record, or another violation of the TLS protocol."""
        if not self.is_closing():  # otherwise the error is only a consequence
            self._client.fault = f"TLS error: {_cause_of(error)}"
        self.abort()

    def _send(self) -> None:
        if self._outgoing.pending:
            self._tcp.write(self._outgoing.read())

    # For `polling.py`, which reads and writes the TCP socket itself ------------------------------------------------

    @property
    def has_unread(self) -> bool:
        """Whether bytes have been read from the socket, but not yet decrypted and passed on."""
        assert self._tls is not None, "polled before the handshake"
        return bool(self._incoming.pending or self._tls.pending())

    def parts(self) -> tuple[ssl.SSLObject, ssl.MemoryBIO, ssl.MemoryBIO]:
        """Return the TLS session, and its buffers of incoming and outgoing records.

        The session is the compiled object to which `SSLObject.read` and `SSLObject.write` only pass their arguments.
        """
        assert self._tls is not None, "polled before the handshake"
        return getattr(self._tls, "_sslobj", self._tls), self._incoming, self._outgoing

    def write_records(self, records: bytes) -> None:
        if not self.is_closing():
            self._tcp.write(records)

    # The transport interface for the client socket -----------------------------------------------------------------

    def write(self, data: bytes) -> None:
        assert self._tls is not None, "written before the handshake"
        try:
            self._tcp.write(encrypt(self._tls, self._outgoing, data))
        except ssl.SSLError as error:
            self.fail(error)

    def pause_reading(self) -> None:
        self._is_paused = True
        self._tcp.pause_reading()

    def resume_reading(self) -> None:
        """Resume reading, starting with the bytes buffered before the pause."""
        self._is_paused = False
        if self.has_unread:
            asyncio.get_running_loop().call_soon(self._read_and_resume)
        else:
            self._tcp.resume_reading()

    def _read_and_resume(self) -> None:
        # The socket resumes last, because its end of file would close the connection with these bytes unread.
        self._read()
        self._send()
        if not self._is_paused and not self._tcp.is_closing():
            self._tcp.resume_reading()

    def is_reading(self) -> bool:
        return self._stage is Stage.OPEN and self._tcp.is_reading()

    def set_write_buffer_limits(self, high: int) -> None:
        self._tcp.set_write_buffer_limits(high=high)

    def get_write_buffer_size(self) -> int:
        return self._tcp.get_write_buffer_size()

    def get_extra_info(self, name: str) -> Any:
        """Return transport information as asyncio does. `ssl_object` gives access to the client's certificate."""
        if name == "tls_setting":
            return self._handshakes.files.setting
        return self._tls if name == "ssl_object" else self._tcp.get_extra_info(name)

    def is_closing(self) -> bool:
        return self._stage is Stage.HALF_CLOSED or self._tcp.is_closing()

    def write_eof(self) -> None:
        """Send close_notify, half-close the connection, and discard the client's input from now on."""
        self._notify_close()
        self._stage = Stage.HALF_CLOSED
        self._tcp.write_eof()

    def close(self) -> None:
        """Send close_notify, and close the connection once the write buffer is flushed."""
        self._notify_close()
        self._tcp.close()

    def _notify_close(self) -> None:
        if self._tls is not None and not self.is_closing():
            self._reset_on_close(False)
            with contextlib.suppress(ssl.SSLError):  # do not wait for the client's close_notify
                self._tls.unwrap()
            self._send()

    def abort(self) -> None:
        self._tcp.abort()
