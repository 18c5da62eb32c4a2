"""The compressed Publish frames of a connection."""

import zlib

import pytest

from cluster.errors import CodecError
from cluster.wire.codec import encode_frame
from cluster.wire.compression import Compressor, Decompressor
from cluster.wire.frames import Compressed, Pong, Publish


def test_later_frames_refer_to_earlier_ones():
    compressor, decompressor = Compressor(), Decompressor()
    sent = [Publish(n, 1, b"\x64\0\0\0", bytes(range(100))) for n in (1, 2)]
    packed = [compressor.compress(frame) for frame in sent]
    assert [decompressor.decompress(frame, 200) for frame in packed] == sent
    assert len(packed[1].data) < 20


@pytest.mark.parametrize(
    ("frame", "message"),
    [
        (Compressor().compress(Publish(1, 1, b"", bytes(1 << 20))), "expands to more than 4096 bytes"),
        (Compressor().compress(Pong()), "contains Pong"),
        (Compressed(zlib.compress(encode_frame(Pong())[4:], wbits=-15)), "ends the connection's"),
        (Compressed(b"\xff\xff"), "not a valid compressed frame"),
    ],
)
def test_anything_else_is_refused(frame, message):
    with pytest.raises(CodecError, match=message):
        Decompressor().decompress(frame, 4096)
