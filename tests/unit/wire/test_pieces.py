"""A client's output in pieces: the same bytes as without them, and one object for a large payload."""

import pickle
import weakref

import pytest

from cluster.wire.codec import encode_frame
from cluster.wire.frames import Notify, NotifyValid, Ping
from cluster.wire.pieces import LARGE_BYTES, frame_pieces, join_small, once_if_large, relayed_pieces, shared

RUNS = [("publisher", 5, 1_700_000_000_000_000)]


def notify(payload, position=1):
    columns = bytes(4), bytes(8), len(payload).to_bytes(4, "little"), b"\1\0\0\0", bytes(4)
    return Notify(RUNS, *columns, payload, position.to_bytes(8, "little"), b"\1")


def retained(payload):
    return NotifyValid(7, True, RUNS, bytes(4), bytes(8), len(payload).to_bytes(4, "little"), payload)


@pytest.mark.parametrize("make", [notify, retained])
@pytest.mark.parametrize("size", [0, LARGE_BYTES - 1, LARGE_BYTES, 65_535, 65_536, 1_000_000])
def test_the_pieces_of_a_frame_are_its_encoding_and_contain_a_large_payload_itself(make, size):
    frame = make(b"x" * size)
    pieces = frame_pieces(frame)
    assert b"".join(pieces) == b"".join(relayed_pieces(encode_frame(frame))) == encode_frame(frame)
    assert any(piece is frame.payload for piece in pieces) == (size >= LARGE_BYTES)


def test_other_frames_are_one_piece():
    assert frame_pieces(Ping()) == relayed_pieces(encode_frame(Ping())) == [encode_frame(Ping())]


def test_forwarded_clients_share_a_payload_although_their_frames_differ():
    first, second = (relayed_pieces(encode_frame(notify(b"x" * 100_000, position))) for position in (1, 2))
    assert first != second
    assert first[1] is second[1]


def test_any_number_of_payloads_are_shared_while_they_are_in_use_and_then_freed():
    held = [shared(b"%d" % number * LARGE_BYTES) for number in range(100)]
    assert all(shared(b"%d" % number * LARGE_BYTES) is held[number] for number in range(100))
    assert pickle.loads(pickle.dumps(held[0])) is held[0]
    references = list(map(weakref.ref, held))
    held.clear()
    assert not any(reference() for reference in references)


def test_a_large_payload_is_examined_once_and_a_small_one_each_time():
    examined = []

    @once_if_large
    def size_of(payload):
        examined.append(len(payload))
        return len(payload)

    sizes = [LARGE_BYTES, 1, LARGE_BYTES, 1, LARGE_BYTES + 1]
    assert [size_of(bytes(size)) for size in sizes] == sizes
    assert examined == [LARGE_BYTES, 1, 1, LARGE_BYTES + 1]


def test_only_small_pieces_are_joined():
    large = bytes(LARGE_BYTES)
    joined = join_small([b"a", b"b", large, large, b"c"])
    assert joined == [b"ab", large, large, b"c"]
    assert joined[1] is joined[2] is large
    assert (join_small([]), join_small([b"a", b"b"])) == ([], [b"ab"])
