"""Encode and decode frames and messages, and split a byte stream into frames.

Decoding is always typed, so msgspec rejects bad input at the first unexpected byte without allocating objects for the
rest: rejecting a megabyte of empty maps takes 40 microseconds. Bad input only ever raises CodecError.
"""

import struct

import msgspec

from cluster.errors import CodecError
from cluster.messages import AnyMessage, Message
from cluster.wire.frames import ClientFrame, Frame, ServerFrame

ALPN = "kittiwake"
"""The ALPN protocol name, which stops browsers from being tricked into connecting to this port."""

_LENGTH = struct.Struct("<I")

_encoder = msgspec.msgpack.Encoder()
_client_frames: msgspec.msgpack.Decoder[ClientFrame] = msgspec.msgpack.Decoder(ClientFrame)
_server_frames: msgspec.msgpack.Decoder[ServerFrame] = msgspec.msgpack.Decoder(ServerFrame)
_messages: msgspec.msgpack.Decoder[AnyMessage] = msgspec.msgpack.Decoder(AnyMessage)


def encode_frame(frame: Frame) -> bytes:
    """Encode a frame with its length prefix."""
    body = _encoder.encode(frame)
    return _LENGTH.pack(len(body)) + body


def decode_client_frame(body: bytes | memoryview) -> ClientFrame:
    """Decode a frame sent by a client. Raises CodecError if it is malformed."""
    return decode(_client_frames, body)


def decode_server_frame(body: bytes | memoryview) -> ServerFrame:
    """Decode a frame sent by a connection point. Raises CodecError if it is malformed."""
    return decode(_server_frames, body)


def encode_message(message: Message) -> bytes:
    return _encoder.encode(message)


def decode_message(body: bytes | memoryview) -> AnyMessage:
    """Decode a message sent by another process of the cluster. Raises CodecError if it is malformed."""
    return decode(_messages, body)


def decode[T](decoder: msgspec.msgpack.Decoder[T], body: bytes | memoryview) -> T:
    """Run a typed decoder, converting every decoding failure to CodecError."""
    try:
        return decoder.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError, OverflowError) as error:
        raise CodecError(f"not a valid frame: {error}") from error


class FrameTooLargeError(CodecError):
    code = "too_large"

    def __init__(self, announced: int, limit: int) -> None:
        self.announced = announced
        self.limit = limit
        super().__init__(f"a frame of {announced} bytes was announced, the limit is {limit}")


class FrameReader:
    """Splits a byte stream into length-prefixed frames.

    Buffers at most `limit` + 4 bytes plus the last chunk. `limit` may be raised at any time.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._rest = bytearray()

    @property
    def pending(self) -> int:
        """The number of buffered bytes of an incomplete frame."""
        return len(self._rest)

    @property
    def announced(self) -> int:
        """The size of the incomplete frame with its length prefix, or 0 if that prefix has not arrived."""
        return 4 + _LENGTH.unpack_from(self._rest)[0] if len(self._rest) >= 4 else 0

    def feed(self, data: bytes) -> list[bytes]:
        """Add received bytes and return the bodies of all frames that are now complete.

        Raises:
            FrameTooLargeError: A frame exceeds the limit. Earlier frames in the same chunk are lost, and the reader
                must not be used again.
        """
        rest = self._rest
        bodies = []
        if rest:
            rest += data
            if len(rest) < 4 or len(rest) < (stop := 4 + self._announced(rest, 0)):
                return []
            with memoryview(rest) as view:  # copy a large frame only once
                bodies.append(bytes(view[4:stop]))
                data = bytes(view[stop:])
            rest.clear()
        position, end = 0, len(data)
        while end - position >= 4:
            stop = position + 4 + self._announced(data, position)
            if stop > end:
                break
            bodies.append(data[position + 4 : stop])
            position = stop
        if position < end:
            rest += data[position:] if position else data
        return bodies

    def _announced(self, data: bytes | bytearray, position: int) -> int:
        length: int = _LENGTH.unpack_from(data, position)[0]
        if length > self.limit:
            raise FrameTooLargeError(length, self.limit)
        return length
