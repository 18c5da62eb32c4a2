"""Reads the bodies of requests within each user's share of the memory, and writes long lists piece by piece."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterable

import msgspec
from aiohttp import web

from actors.services.web.api.forms import BODY_BYTES, HttpError
from cluster.helpers.turns import in_turns
from cluster.quota import Quota

BODY_S = 30.0
BODIES_BYTES = 64 << 20
"""Maximum total size of the bodies of a server's requests in progress."""
PIECE_BYTES = 256 << 10
"""A longer list is sent in chunks, as the client reads it."""
CONTAINERS_MAX = 100_000

_NOT_COUNTED = bytes(set(range(256)) - set(b'"[{'))


class Bodies:
    """The bodies of one server's requests in progress."""

    def __init__(self) -> None:
        self._quota = Quota(BODIES_BYTES)

    @contextlib.asynccontextmanager
    async def read(self, request: web.Request, user: str) -> AsyncIterator[bytes]:
        """Yield a request's decompressed body, and count it for the user until the block ends. Raises HttpError."""
        too_large = f"the size of the body is larger than {BODY_BYTES:,} bytes; send several requests"
        if (request.content_length or 0) > BODY_BYTES:
            raise HttpError(413, "too_large", too_large)
        body, size, content = bytearray(), 0, request.content
        try:
            try:
                async with asyncio.timeout(None if content.is_eof() else BODY_S):
                    while not content.at_eof():
                        chunk = await content.readany()
                        if size + len(chunk) > BODY_BYTES:
                            raise HttpError(413, "too_large", too_large)
                        if chunk and not self._quota.take(user, len(chunk)):
                            raise HttpError(429, "too_many", "too many large requests at once; nothing was published")
                        size += len(chunk)
                        body += chunk
            except TimeoutError:
                raise HttpError(408, "timeout", f"the body did not arrive within {BODY_S:g} s") from None
            except web.RequestPayloadError:
                raise HttpError(400, "malformed", "the body does not match its Content-Encoding or length") from None
            whole = bytes(body)
            body.clear()
            yield whole
        finally:
            self._quota.release(user, size)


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
