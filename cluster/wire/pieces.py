"""Splits the output for a client into pieces, so that all receivers of a large payload share one copy of it.

A piece of at least LARGE_BYTES is *large*. It stays a separate object on its whole way to the socket, and the smaller
pieces between two large ones are joined.
"""

from collections.abc import Callable
from functools import lru_cache, wraps
from itertools import groupby
from typing import Final, cast
from weakref import WeakValueDictionary

import msgspec

from cluster.wire.codec import decode_server_frame, encode_frame
from cluster.wire.frames import Notify, NotifyValid, ServerFrame

LARGE_BYTES: Final = 16 << 10

_LENGTH_BYTES = 4  # of a frame's length prefix
_BIN_16, _BIN_32 = b"\xc5", b"\xc6"  # msgpack's heads of byte strings, each followed by the length
_NO_BYTES = msgspec.msgpack.encode(b"")


class _SharedBytes(bytearray):
    """Bytes to which a weak reference is possible, unlike `bytes` and its subclasses. They are never modified."""

    def __reduce_ex__(self, protocol: object) -> tuple[object, tuple[bytes]]:
        return shared, (bytes(self),)  # a connection that moves shares it again in the other process


_in_use: WeakValueDictionary[int, bytes] = WeakValueDictionary()
"""By the hash of the content. A cache of limited size would lose what slow clients hold, and each would get a copy."""


def shared(data: bytes) -> bytes:
    """Return the same object for equal large data, for as long as anything in this process refers to that object."""
    if len(data) < LARGE_BYTES or type(data) is not bytes:  # anything else is already shared
        return data
    found = _in_use.get(hash(data))
    if found is None or found != data:
        found = _in_use[hash(data)] = cast("bytes", _SharedBytes(data))
    return found


def once_if_large[T](examine: Callable[[bytes], T]) -> Callable[[bytes], T]:
    """Remember a function's results for the last large publications, which would be read again for each receiver.

    The callers share a result, and must not change it.
    """
    remembered = lru_cache(maxsize=2)(examine)

    @wraps(examine)
    def examined(publication: bytes) -> T:
        return examine(publication) if len(publication) < LARGE_BYTES else remembered(publication)

    return examined


def join_small(pieces: list[bytes]) -> list[bytes]:
    """Join each sequence of consecutive small pieces."""
    if max(map(len, pieces), default=0) < LARGE_BYTES:
        return [b"".join(pieces)] if pieces else []
    joined: list[bytes] = []
    for is_large, group in groupby(pieces, lambda piece: len(piece) >= LARGE_BYTES):
        consecutive = list(group)
        joined += consecutive if is_large else [b"".join(consecutive)]
    return joined


def frame_pieces(frame: ServerFrame) -> list[bytes]:
    """Encode a frame as `encode_frame` does. The payload of a single large notification is not copied."""
    if type(frame) is not Notify and type(frame) is not NotifyValid:
        return [encode_frame(frame)]
    payload, size = frame.payload, len(frame.payload)
    if size < LARGE_BYTES or len(frame.lengths) > 4:  # several payloads were joined for this client alone
        return [encode_frame(frame)]
    # The frame is an array of its tag and its fields. An array of those before the payload has a head of the same size.
    before = msgspec.structs.astuple(frame)[: frame.__struct_fields__.index("payload")]
    at = len(msgspec.msgpack.encode((frame.__struct_config__.tag, *before)))
    empty = encode_frame(msgspec.structs.replace(frame, payload=b""))[_LENGTH_BYTES:]
    head = empty[:at] + (_BIN_16 + size.to_bytes(2) if size < 1 << 16 else _BIN_32 + size.to_bytes(4))
    tail = empty[at + len(_NO_BYTES) :]
    length = (len(head) + size + len(tail)).to_bytes(_LENGTH_BYTES, "little")
    return [length + head, payload, tail] if tail else [length + head, payload]


def relayed_pieces(encoded: bytes) -> list[bytes]:
    """Return the pieces of a frame that another process has encoded, with a payload that its receivers here share."""
    frame = decode_server_frame(encoded[_LENGTH_BYTES:]) if len(encoded) >= LARGE_BYTES else None
    if isinstance(frame, Notify | NotifyValid) and len(frame.lengths) == 4:
        return list(map(shared, frame_pieces(frame)))
    return [encoded]
