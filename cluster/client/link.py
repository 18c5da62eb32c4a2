"""One transport connection of a client, with its heartbeat timer."""

import asyncio
from typing import Protocol

from cluster.client.address import TLS_SCHEME
from cluster.client.tls import TlsError, refusal_in


class LinkListener(Protocol):
    """The callbacks through which a link reports to its owner."""

    def made(self, link: Link) -> None:
        """Handle the opening of the transport."""

    def received(self, link: Link, data: bytes) -> None:
        """Handle bytes from the broker."""

    def ended(self, link: Link) -> None:
        """Handle the end of the link. No callback follows this one."""

    def tick(self) -> bool:
        """Count one heartbeat interval, and return whether the broker is still responsive."""


class Link(asyncio.Protocol):
    """The asyncio protocol of one connection attempt."""

    def __init__(self, listener: LinkListener) -> None:
        loop = asyncio.get_running_loop()
        self._listener = listener
        self._loop = loop
        self._transport: asyncio.Transport | None = None
        self._heartbeat: asyncio.TimerHandle | None = None
        self._over = False
        self._heard = False
        """Whether any bytes have arrived from the broker."""
        self.parted = False
        """Whether this is the old connection of a migrating client."""
        self.went_silent = False
        """Whether the link has ended because nothing arrived from the broker any more."""
        self.error: TlsError | None = None
        """The broker's refusal of the client's certificate. TLS 1.3 reports it only after the client's handshake."""
        self.opened: asyncio.Future[bool] = loop.create_future()
        """Resolves to True after the login, or to False if the link ends first."""
        self.ended: asyncio.Future[str] = loop.create_future()
        """Resolves to the reason why the link ended."""
        self.gone: asyncio.Future[None] = loop.create_future()
        """Resolves when the transport is closed, or when the link ends without ever having one."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport  # type: ignore[assignment]  # a stream's, as data_received is for these alone
        if self._over:
            self.end("the attempt was given up")
            return
        self._listener.made(self)

    def data_received(self, data: bytes) -> None:
        if not self._over:
            self._heard = True
            self._listener.received(self, data)

    def connection_lost(self, exception: Exception | None) -> None:
        if not self.gone.done():
            self.gone.set_result(None)
        reason = "the broker closed the connection" if exception is None else str(exception) or repr(exception)
        if not self._heard and (error := refusal_in(exception)) is not None:
            self.error, reason = error, str(error)
        transport = self._transport
        if not self._heard and transport is not None and transport.get_extra_info("sslcontext") is None:
            reason += " before it sent any data: this may be the wrong port, such as the one for MQTT"
            reason += f"; the address of a port with TLS begins with {TLS_SCHEME}"
        self.end(reason)

    def write(self, frames: list[bytes]) -> None:
        """Write the frames. The flow control windows bound the transport's buffer."""
        transport = self._transport
        # Skipping a closing transport is safe: unacknowledged frames are retransmitted on the next link.
        if transport is not None and not self._over and not transport.is_closing():
            transport.write(frames[0] if len(frames) == 1 else b"".join(frames))

    def part(self) -> None:
        """Let the client open a new connection for a migration, while this one keeps receiving."""
        self.parted = True
        if self._heartbeat is not None:
            self._heartbeat.cancel()
        if not self.ended.done():
            self.ended.set_result("the connection point is about to leave")

    def start_heartbeat(self, interval_s: float) -> None:
        """Check the broker's liveness at every interval, and end the link if it stays silent."""
        self._heartbeat = self._loop.call_later(interval_s, self._beat, interval_s)

    def _beat(self, interval_s: float) -> None:
        if self._listener.tick():
            self.start_heartbeat(interval_s)
        else:
            self.went_silent = True
            self.end(f"nothing was heard of the broker for {3 * interval_s:g} s")

    def end(self, reason: str, *, flush: bool = False) -> None:
        """End the link. With `flush`, buffered writes are still sent; otherwise they are discarded."""
        if self._transport is not None and not self._transport.is_closing():
            if flush:
                self._transport.close()
            else:
                self._transport.abort()
        if self._over:
            return
        self._over = True
        if self._heartbeat is not None:
            self._heartbeat.cancel()
        self._listener.ended(self)
        if not self.opened.done():
            self.opened.set_result(False)
        if not self.ended.done():
            self.ended.set_result(reason)
        if self._transport is None and not self.gone.done():
            self.gone.set_result(None)

    def abort(self) -> None:
        """Close the transport immediately, discarding writes that are still being flushed."""
        if self._transport is not None:
            self._transport.abort()
