"""Packing and unpacking the readings of a round."""

from cluster.messages import Run
from cluster.wire.rounds import packed, unpacked


def test_only_the_latest_round_of_this_process_is_unpacked_without_decoding():
    first, second = ([Run(f"d{one}", 1, one, at, 1, 0, is_single_reading=True) for one in range(5)] for at in (1, 2))
    earlier, latest = packed(first), packed(second)
    assert unpacked(latest).pop() is second[-1]
    assert unpacked(earlier) == first
    assert unpacked(earlier + latest) == first + second
