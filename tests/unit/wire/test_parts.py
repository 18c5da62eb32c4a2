"""The parts of a divided message hold exactly its publications, with their numbers and destinations."""

import pytest
from msgspec.structs import replace

from cluster.messages import Batch, Deliver, Run
from cluster.wire.columns import UINT32, UINT64, cut, pack, unpack
from cluster.wire.parts import boundary, deliver_boundary, divide_batch, divide_deliver
from cluster.wire.rounds import packed, unpacked
from tests.support.cluster.exit_point import rows_of

READINGS = [Run(f"d{n}", 1, n, 7, 1, 5, is_single_reading=True) for n in range(4)]
PAYLOADS = [bytes([65 + n]) * (n + 1) for n in range(9)]
BATCH = Batch(
    1,
    [0],
    50,
    [Run("p", 1, 8, 10, 3, 5), *packed(READINGS), Run("q", 1, 9, 1, 2, 5)],
    [0, 1, 0],
    [100, 200, 103],
    pack(UINT32, map(len, PAYLOADS)),
    b"".join(PAYLOADS),
)
DELIVER = Deliver(
    [("p", 1, 5, 70), ("q", 1, 5, 71)],
    run=pack(UINT32, [0, 0, 0, 1, 1]),
    sequence=pack(UINT64, [4, 6, 7, 1, 2]),
    lengths=pack(UINT32, map(len, PAYLOADS[:5])),
    payload=b"".join(PAYLOADS[:5]),
    sessions=pack(UINT32, [7, 8, 9]),
    notifications=pack(UINT32, [1, 4, 2]),
    publication=pack(UINT32, [0, 0, 1, 2, 4, 3, 4]),
    matches=pack(UINT32, [2, 1, 3, 1, 1, 1, 2]),
    numbers=pack(UINT32, range(11)),
)


def publications_of(batch):
    origins = [(run.publisher, run.first_sequence + at) for run in unpacked(batch.runs) for at in range(run.count)]
    routes = zip(batch.runs, batch.exit_points, batch.exit_sequences, strict=True)
    destinations = [(exit_point, first + at) for run, exit_point, first in routes for at in range(run.count)]
    return list(zip(origins, destinations, cut(batch.payload, unpack(UINT32, batch.lengths)), strict=True))


@pytest.mark.parametrize("count", range(1, 9))
def test_a_batch_can_be_divided_anywhere(count):
    head, rest = divide_batch(BATCH, count)
    assert publications_of(head) == publications_of(BATCH)[:count]
    assert publications_of(rest) == publications_of(BATCH)[count:]
    assert [run for run in head.runs + rest.runs if run.is_continued] == (head.runs[-1:] if count in (1, 2, 8) else [])


@pytest.mark.parametrize("count", range(1, 5))
def test_notifications_can_be_divided_anywhere(count):
    head, rest = divide_deliver(DELIVER, count)
    assert len(head.run) == 4 * count
    assert sorted(rows_of(head) + rows_of(rest)) == sorted(rows_of(DELIVER))
    assert (head.runs[-1] == rest.runs[0]) == (count != 3)


def test_the_readings_of_one_message_stay_together():
    runs = [Run("p", 1, 8, 4, 4, 5, split=b"message"), Run("q", 1, 9, 1, 2, 5)]
    assert [boundary(runs, count) for count in range(1, 7)] == [4, 4, 4, 4, 5, 6]
    message = replace(DELIVER, splits=(runs[0],))
    assert [deliver_boundary(message, count) for count in range(1, 6)] == [3, 3, 3, 4, 5]
