"""Read-side backpressure for asyncio protocols, shared by the sockets to peer processes and to clients."""

import asyncio


class Pausable:
    """Mixin that lets an asyncio protocol pause and resume reading from its transport."""

    _transport: asyncio.Transport | None

    def pause(self) -> None:
        """Stop reading, so that the kernel's buffer fills and blocks the sender."""
        if self._transport is not None and not self._transport.is_closing():
            self._transport.pause_reading()

    def resume(self) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.resume_reading()
