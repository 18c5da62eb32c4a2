"""The sending side of a client, shared by its publishing methods, notification streams and connection.

Writes are buffered until the next iteration of the event loop, so concurrent `publish` calls share a frame.
"""

import asyncio
import contextlib
import os
from collections.abc import Callable

from cluster.client.core.inbox import Inbox
from cluster.client.core.protocol import ClientProtocol
from cluster.client.core.publishing import CHUNK_BYTES_MAX, Offer
from cluster.client.core.requests import Request
from cluster.client.link import Link
from cluster.errors import ConnectionLostError, KittiwakeError
from cluster.wire.frames import ACKNOWLEDGE_NONE


class Channel:
    """Writes the protocol's output to the current connection, and tracks whether the client is still open."""

    def __init__(self, protocol: ClientProtocol) -> None:
        self.protocol = protocol
        protocol.positions_changed = self._report_soon
        self.link: Link | None = None
        """The latest connection attempt; None before the first one and after the client has closed."""
        self.stay_home: Callable[[], None] = lambda: None
        """Call this before a request that a partner cluster cannot serve; see `ClientConnection._stay_home`."""
        self.requeued: Callable[[Inbox, bool], None] = lambda *_: None
        """Call this after `ClientProtocol.keep`, with whether to warn if the subscriptions are not resumed."""
        self.dependants: list[Callable[[ConnectionLostError], None]] = []
        """Functions that close the client's other connections when it ends. Each removes itself from this list."""
        self.closing = False
        self.stopped = False
        """Whether `Client.stop` was called. Any thread may set this."""
        self.loop: asyncio.AbstractEventLoop | None = None
        """The event loop in which the client has started to connect."""
        self.start: Callable[[], object] = lambda: None  # starts to connect
        self.client: Callable[[], object] = lambda: None
        """Returns the client, for an object that must keep it from closing itself (`abandonment.py`)."""
        self.readers: set[asyncio.Future[None]] = set()
        """The futures on which tasks wait for notifications. Nothing else may keep those tasks alive."""
        self.timeout_s: float | None = None  # how long `publish_many` waits without progress
        self.reserves = False
        """Whether each flush reserves the free publish window for `post`."""
        self._pid = os.getpid()
        self.failure: ConnectionLostError | None = None
        """Why the client has ended, or None while it is running."""
        self._drained = asyncio.Event()
        self._flush_handle: asyncio.Handle | None = None
        self._report_handle: asyncio.Handle | None = None

    @property
    def is_open(self) -> bool:
        return self.failure is None and not self.closing

    def check_open(self) -> None:
        if self.failure is not None or self.closing:
            raise self.closed_error()
        self.check_loop()

    def bind(self) -> None:
        """Tie the client to the running event loop and to this process."""
        self.loop, self._pid = asyncio.get_running_loop(), os.getpid()

    def check_loop(self) -> None:
        """Raise ConnectionLostError if the caller is outside the client's event loop, where it would wait forever."""
        if self.loop is None:
            if self.failure is None:
                self.start()  # the program has not awaited `connect`
        elif asyncio._get_running_loop() is not self.loop:
            if os.getpid() != self._pid:
                raise forked(self._pid)
            raise wrong_loop("has ended" if self.loop.is_closed() else "is not the caller's")

    @property
    def running_loop(self) -> asyncio.AbstractEventLoop:
        """The running loop, for callers that have passed `check_loop`."""
        return self.loop or asyncio.get_running_loop()

    @property
    def has_loop(self) -> bool:
        """Whether the client's event loop can still run in this process."""
        return self.loop is not None and not self.loop.is_closed() and os.getpid() == self._pid

    def call_threadsafe(self, callback: Callable[[], object]) -> bool:
        """Schedule a callback, and return whether it can run. Takes no lock, so signal handlers may call it."""
        if self.loop is not None and self.has_loop:
            with contextlib.suppress(RuntimeError):  # the loop has just closed
                self.loop.call_soon_threadsafe(callback)
                return True
        return False

    def closed_error(self) -> KittiwakeError:
        """Return the exception for a call that cannot complete because the client is closing or has ended."""
        if self.failure is None:
            return ConnectionLostError("the client is closing", reason_code="closed")
        return copy_error(self.failure)

    async def call(self, request: Request) -> Request:
        """Send a queued request and return it once it has succeeded. Cancelling the call does not withdraw it."""
        answered = asyncio.Event()
        callback = request.settled

        def settled(request: Request) -> None:
            if callback is not None:
                callback(request)
            answered.set()

        request.settled = settled
        self.flush_soon()
        await answered.wait()
        self.raise_if_failed(request)
        return request

    def raise_if_failed(self, request: Request) -> None:
        """Raise the broker's refusal, or ConnectionLostError if the client ended before the reply."""
        if request.lost:
            raise self.closed_error()
        if request.error is not None:
            raise request.error

    def flush(self) -> None:
        if self._flush_handle is not None:
            self._flush_handle.cancel()
            self._flush_handle = None
        if self.reserves:
            self.protocol.publishing.renew_reservation()
        if self.link is not None:
            frames = self.protocol.take_output()
            if frames:
                self.link.write(frames)
        if self.closing and self.protocol.publishing.drained and not self.protocol.publishing.unacknowledged:
            self._drained.set()

    def flush_soon(self) -> None:
        if self._flush_handle is None and self.failure is None:
            self._flush_handle = self.running_loop.call_soon(self.flush)

    def flush_publications(self) -> None:
        if self.protocol.publishing.waiting_bytes >= CHUNK_BYTES_MAX:
            self.flush()
        else:
            self.flush_soon()

    def post(self, offer: Offer) -> int:
        """Number one publication from any thread, without waiting. Return 0 if the event loop must offer it instead."""
        reservation = self.protocol.publishing.reservation
        if reservation is None or offer.acknowledge != ACKNOWLEDGE_NONE or os.getpid() != self._pid:
            return 0
        sequence = reservation.add(offer, offer.size)
        if sequence and not reservation.is_flush_due:
            reservation.is_flush_due = self.call_threadsafe(self.flush)
        return sequence

    def stop_reserving(self) -> None:
        """Admit what `post` has numbered, and make it refuse from now on."""
        self.reserves = False
        self.protocol.publishing.close_reservation()

    def withdraw(self, offer: Offer) -> None:
        """Cancel a publish call. Publications that already have sequence numbers are still sent."""
        for admitted in self.protocol.publishing.withdraw(offer):
            admitted.notify()
        self.flush_soon()

    def report_consumed(self) -> None:
        """Report the consumed and acknowledged notifications to the broker now."""
        if self._report_handle is not None:
            self._report_handle.cancel()
            self._report_handle = None
        self.protocol.report_consumed()
        self.flush()

    def _report_soon(self) -> None:
        if self._report_handle is None and self.failure is None:
            self.check_loop()
            self._report_handle = self.running_loop.call_soon(self.report_consumed)

    async def drain(self) -> None:
        """Refuse new calls, and wait until the broker has acknowledged all publications."""
        self.closing = True
        self.stop_reserving()
        self.flush()
        await self._drained.wait()

    def end_dependants(self, error: ConnectionLostError) -> None:
        for end in list(self.dependants):
            end(error)

    def fail(self, error: ConnectionLostError) -> None:
        """End the client permanently, and fail every pending publication and request."""
        self.end_dependants(error)
        self.failure = error
        offers, requests = self.protocol.abandon()
        for handle in (self._flush_handle, self._report_handle):
            if handle is not None:
                handle.cancel()
        for offer in offers:
            offer.notify()
        for request in requests:
            if request.settled is not None:
                request.settled(request)
        self._drained.set()


def closed() -> ConnectionLostError:
    return ConnectionLostError("the client is closed", reason_code="closed")


def forked(pid: int) -> ConnectionLostError:
    return ConnectionLostError(f"the client belongs to process {pid}; connect again after a fork", reason_code="forked")


def wrong_loop(problem: str) -> ConnectionLostError:
    advice = "connect in the loop that uses the client, or use connect_sync, which any thread may call"
    reason = f"the event loop in which the client connected {problem}; {advice}"
    return ConnectionLostError(reason, reason_code="wrong_loop")


def copy_error(error: KittiwakeError) -> KittiwakeError:
    """Copy an exception before raising it, because one instance raised in several tasks accumulates tracebacks."""
    fresh = error.__class__.__new__(error.__class__, *error.args)
    fresh.__dict__.update(error.__dict__)
    fresh.__cause__ = error.__cause__
    return fresh
