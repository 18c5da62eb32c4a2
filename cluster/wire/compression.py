"""Compress the Publish frames of one connection, for clients on slow or metered lines.

The frames form one raw DEFLATE stream, so a small frame can refer to the names and values of earlier ones. As in
WebSocket's compression (RFC 7692), each frame ends with a flush, whose four constant bytes are left out.
"""

import zlib

from cluster.errors import CodecError
from cluster.wire.codec import decode_client_frame, encode_frame
from cluster.wire.frames import Compressed, Publish

_RAW_STREAM = -15  # zlib's `wbits` for a 32 KiB window without a header or checksum
_FLUSH = b"\x00\x00\xff\xff"
_LEVEL = 3
"""Higher levels take twice the time for a few percent."""


class Compressor:
    def __init__(self) -> None:
        self._stream = zlib.compressobj(_LEVEL, wbits=_RAW_STREAM)

    def compress(self, frame: Publish) -> Compressed:
        data = self._stream.compress(encode_frame(frame)[4:]) + self._stream.flush(zlib.Z_SYNC_FLUSH)
        return Compressed(data.removesuffix(_FLUSH))


class Decompressor:
    def __init__(self) -> None:
        self._stream = zlib.decompressobj(_RAW_STREAM)

    def decompress(self, frame: Compressed, limit_bytes: int) -> Publish:
        """Return the connection's next frame. Raises CodecError unless it is a Publish of at most `limit_bytes`."""
        try:
            body = self._stream.decompress(frame.data + _FLUSH, limit_bytes + 1)
        except zlib.error as error:
            raise CodecError(f"not a valid compressed frame: {error}") from error
        if len(body) > limit_bytes:
            raise CodecError(f"a compressed frame expands to more than {limit_bytes} bytes")
        if self._stream.eof:
            raise CodecError("a compressed frame ends the connection's DEFLATE stream")
        inner = decode_client_frame(body)
        if type(inner) is not Publish:
            raise CodecError(f"a compressed frame contains {type(inner).__name__} instead of Publish")
        return inner
