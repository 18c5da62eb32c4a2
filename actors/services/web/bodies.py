"""Reads the bodies of requests within each user's share of the memory, and writes long lists piece by piece."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterable

import msgspec
from aiohttp import web

from actors.services.web.api.forms import BODY_BYTES, HttpError
from cluster.helpers.turns import in_turns
from cluster.reservations import Reservations

BODY_S = 30.0
BODIES_BYTES = 64 << 20
"""Maximum total size of the bodies of a server's requests in progress."""
UNRESERVED_BYTES = 64 << 10
"""This much of a body is read before its size is reserved, so that a slow sender of a short body delays nobody."""
WAIT_S = 60.0
"""How long a request waits for its reservation. It outlasts the reservation of a sender that stalls."""
PIECE_BYTES = 256 << 10
"""A longer list is sent in chunks, as the client reads it."""
CONTAINERS_MAX = 100_000

_TOO_LARGE = f"the size of the body is larger than {BODY_BYTES:,} bytes; send several requests"
_NOT_COUNTED = bytes(set(range(256)) - set(b'"[{'))


class Bodies:
    """The bodies of one server's requests in progress. A large one is read once its size is reserved."""

    def __init__(self) -> None:
        self._reservations = Reservations[asyncio.Event](BODIES_BYTES)

    @contextlib.asynccontextmanager
    async def read(self, request: web.Request, user: str) -> AsyncIterator[bytes]:
        """Yield a request's decompressed body, and count it for the user until the block ends. Raises HttpError."""
        if (request.content_length or 0) > BODY_BYTES:
            raise HttpError(413, "too_large", _TOO_LARGE)
        body, granted = bytearray(), asyncio.Event()
        try:
            await _read_into(body, request, UNRESERVED_BYTES)
            if body:
                await self._reserve(granted, user, len(body) if request.content.at_eof() else _largest_size(request))
                await _read_into(body, request, BODY_BYTES + 1)
                if len(body) > BODY_BYTES:
                    raise HttpError(413, "too_large", _TOO_LARGE)
                self._reservations.shrink(granted, len(body))
                self._grant_next()
            whole = bytes(body)
            body.clear()
            yield whole
        finally:
            self._reservations.release(granted)
            self._grant_next()

    async def _reserve(self, granted: asyncio.Event, user: str, size: int) -> None:
        self._reservations.request(granted, user, size)
        self._grant_next()
        if granted.is_set():
            return
        try:
            async with asyncio.timeout(WAIT_S):
                await granted.wait()
        except TimeoutError:
            reason = f"other requests have used the memory for bodies for {WAIT_S:g} s; nothing was published"
            raise HttpError(429, "too_many", reason) from None

    def _grant_next(self) -> None:
        for granted in self._reservations.grant_next():
            granted.set()


def _largest_size(request: web.Request) -> int:
    """Return the size that a body can have after decompression."""
    return BODY_BYTES if "Content-Encoding" in request.headers else request.content_length or BODY_BYTES


async def _read_into(body: bytearray, request: web.Request, size: int) -> None:
    """Read until the body ends or has this size. Raises HttpError."""
    content = request.content
    try:
        async with asyncio.timeout(None if content.is_eof() else BODY_S):
            while len(body) < size and not content.at_eof():
                body += await content.read(size - len(body))
    except TimeoutError:
        raise HttpError(408, "timeout", f"the body did not arrive within {BODY_S:g} s") from None
    except web.RequestPayloadError:
        raise HttpError(400, "malformed", "the body does not match its Content-Encoding or length") from None


def check_containers(body: bytes) -> None:
    """Raise HttpError if a JSON text has too many objects and arrays. Each takes 40 times its size when decoded."""
    if len(body) <= CONTAINERS_MAX or body.count(b"[") + body.count(b"{") <= CONTAINERS_MAX:
        return
    # Without the escapes, every second piece between quotes is outside the strings.
    pieces = body.replace(b"\\\\", b"").replace(b'\\"', b"").translate(None, _NOT_COUNTED).split(b'"')
    if sum(map(len, pieces[::2])) > CONTAINERS_MAX:
        raise HttpError(413, "too_large", f"a request may have {CONTAINERS_MAX:,} JSON objects and arrays at most")


async def list_response[T](items: Iterable[T], render: Callable[[T], object], around: bytes = b"%b") -> web.Response:
    """Return a response with the rendered items as a JSON array, which takes the place of `%b` in `around`."""
    start, end = (around % b"[%b]").split(b"%b")

    async def pieces() -> AsyncIterator[bytes]:
        piece, comma = bytearray(start), b""
        async for item in in_turns(items):
            piece += comma + msgspec.json.encode(render(item))
            comma = b","
            if len(piece) >= PIECE_BYTES:
                yield bytes(piece)
                piece.clear()
        yield bytes(piece + end)

    async def every_piece() -> AsyncIterator[bytes]:
        yield first
        async for piece in rest:
            yield piece

    first = await anext(rest := pieces())
    is_whole = len(first) < PIECE_BYTES and await anext(rest, None) is None
    return web.Response(body=first if is_whole else every_piece(), content_type="application/json")
