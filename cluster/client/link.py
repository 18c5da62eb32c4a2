"""One connection of a client: from the transport's callbacks to one future that says how it ended."""

from __future__ import annotations

import asyncio
from typing import Protocol

from cluster.client.address import TLS_SCHEME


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
    """The asyncio protocol of one attempt to connect. Three futures say how far it got:

    opened: True once the login succeeded, False when the link ended before.
    ended:  the reason why the link is over; the client is told nothing more afterwards.
    gone:   done when the transport is closed, or if there never was one.
    """

    def __init__(self, listener: LinkListener) -> None:
        loop = asyncio.get_running_loop()
        self._listener = listener
        self._loop = loop
        self._transport: asyncio.Transport | None = None
        self._heartbeat: asyncio.TimerHandle | None = None
        self._over = False
        self._heard = False
        """Something has come from the broker."""
        self.parted = False
        self.opened: asyncio.Future[bool] = loop.create_future()
        self.ended: asyncio.Future[str] = loop.create_future()
        self.gone: asyncio.Future[None] = loop.create_future()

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
        transport = self._transport
        if not self._heard and transport is not None and transport.get_extra_info("sslcontext") is None:
            reason += f" before it has said anything; the address of a port with TLS begins with {TLS_SCHEME}"
        self.end(reason)

    def write(self, frames: list[bytes]) -> None:
        """Hand the frames to the transport, whose buffer takes all of it: windows bound what there can be."""
        transport = self._transport
        # A transport that is closing tells so in a moment; what would be lost in it is kept for the next link anyway.
        if transport is not None and not self._over and not transport.is_closing():
            transport.write(frames[0] if len(frames) == 1 else b"".join(frames))

    def part(self) -> None:
        """Keep the connection for what still comes on it, while the client goes on at another connection point."""
        self.parted = True
        if self._heartbeat is not None:
            self._heartbeat.cancel()
        if not self.ended.done():
            self.ended.set_result("the connection point is about to leave")

    def start_heartbeat(self, interval_s: float) -> None:
        """Check at every interval that the broker has sent something; end the link if it is silent."""
        self._heartbeat = self._loop.call_later(interval_s, self._beat, interval_s)

    def _beat(self, interval_s: float) -> None:
        if self._listener.tick():
            self.start_heartbeat(interval_s)
        else:
            self.end(f"nothing was heard of the broker for {3 * interval_s:g} s")

    def end(self, reason: str, *, flush: bool = False) -> None:
        """End the link; with flush what was written is still sent, otherwise it is thrown away."""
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
        """Throw away what a flushing end has not sent yet."""
        if self._transport is not None:
            self._transport.abort()
