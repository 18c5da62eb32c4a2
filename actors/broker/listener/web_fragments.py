"""Cuts the frames that a WebSocket client sends into fragments that end where the reads end.

The library buffers a frame until it is whole, and a client sends a packet of megabytes as one frame. That memory would
be outside the publish pool, because the packet's header would be seen only with its last byte.
"""

import struct

SHORT_BYTES = 125
"""A frame up to this size is never cut. That covers all valid control frames, which may not be fragmented."""

_FIN, _MASKED, _OPCODE, _CONTINUATION = 0x80, 0x80, 0x0F, 0x00
_LENGTH_BYTES = {126: 2, 127: 8}
"""The size of the extended length, by the length in a header's second byte."""
_KEY_BYTES = 4


class Fragmenter:
    """Rewrites one client's frames. The result is as valid or invalid as the original, and has the same messages."""

    def __init__(self) -> None:
        self._header = b""  # the beginning of a header
        self._missing = 0  # the payload bytes that the current frame lacks
        self._first: int | None = None
        """The first byte of the current frame's next fragment, with the frame's FIN bit. None if it is not cut."""
        self._key = b""  # the masking key, rotated to the next payload byte

    def feed(self, data: bytes, frame_bytes: int | None) -> bytes:
        """Return the bytes for the library. A frame above `frame_bytes` stays uncut, so that its header is refused."""
        data, self._header = self._header + data, b""
        pieces, at = [], 0
        while at < len(data):
            if self._missing:
                payload = data[at : at + self._missing]
                pieces.append(self._fragment(payload))
                at += len(payload)
                continue
            if (header := _header_at(data, at)) is None:
                self._header = data[at:]
                break
            begin, size = header
            self._missing = size
            is_refused = not data[at + 1] & _MASKED or (frame_bytes is not None and size > frame_bytes)
            if size <= SHORT_BYTES or begin + size <= len(data) or is_refused:
                self._first = None
                pieces.append(data[at:begin])
            else:
                self._first, self._key = data[at], data[begin - _KEY_BYTES : begin]
            at = begin
        return b"".join(pieces)

    def _fragment(self, payload: bytes) -> bytes:
        self._missing -= len(payload)
        if (first := self._first) is None:
            return payload
        key, turn = self._key, len(payload) % _KEY_BYTES
        self._first, self._key = first & ~_OPCODE | _CONTINUATION, key[turn:] + key[:turn]
        return _header(first & ~_FIN if self._missing else first, len(payload)) + key + payload


def _header_at(data: bytes, at: int) -> tuple[int, int] | None:
    """Return where a frame's payload begins and its size, or None if the header is incomplete."""
    if at + 2 > len(data):
        return None
    size = data[at + 1] & ~_MASKED
    length_end = at + 2 + _LENGTH_BYTES.get(size, 0)
    begin = length_end + (_KEY_BYTES if data[at + 1] & _MASKED else 0)
    if begin > len(data):
        return None
    return begin, int.from_bytes(data[at + 2 : length_end]) if size in _LENGTH_BYTES else size


def _header(first: int, size: int) -> bytes:
    if size < 126:
        return bytes((first, _MASKED | size))
    if size < 1 << 16:
        return struct.pack(">BBH", first, _MASKED | 126, size)
    return struct.pack(">BBQ", first, _MASKED | 127, size)
