"""The offsets at which the micro-batches of a streaming query end."""

import random

import pytest

from cluster.errors import SparkError
from cluster.spark.offsets import advance


def never_read(slot: int, offsets: range) -> list[int]:
    raise AssertionError("the times are not needed")


def test_a_micro_batch_takes_what_there_is() -> None:
    assert advance({0: 5}, {0: 9, 3: 2}, None, never_read) == {0: 9, 3: 2}
    assert advance({0: 5}, {0: 9, 3: 2}, 6, never_read) == {0: 9, 3: 2}
    assert advance({}, {}, 5, never_read) == {}
    assert advance({0: 5, 3: 2}, {0: 9, 3: 2}, 3, never_read) == {0: 8, 3: 2}


@pytest.mark.parametrize("seed", range(20))
def test_a_limited_batch_is_full_and_makes_no_row_late(seed: int) -> None:
    """Slots start and stop at any time. A row may be late only by the disorder within its own slot."""
    rng = random.Random(seed)
    disorder, limit = rng.choice([0, 5]), rng.randint(1, 80)
    logs = {}
    for slot in range(5):
        begin, span = rng.randrange(200), rng.choice([1, 30, 300])
        times = sorted(begin + rng.randrange(span) for _ in range(rng.choice([0, 3, 100])))
        logs[slot] = [time + rng.randint(0, disorder) for time in times]
    ends = {slot: len(times) for slot, times in logs.items()}
    start = {slot: rng.randint(0, ends[slot]) for slot in range(3)}
    newest = 0
    while start != ends:
        end = advance(start, ends, limit, lambda slot, offsets: logs[slot][offsets.start : offsets.stop])
        assert all(start.get(slot, 0) <= end[slot] <= ends[slot] for slot in ends)
        batch = [time for slot in ends for time in logs[slot][start.get(slot, 0) : end[slot]]]
        assert len(batch) == min(limit, sum(ends.values()) - sum(start.values()))
        assert all(time >= newest - disorder for time in batch)
        start, newest = end, max([newest, *batch])


def test_another_log_than_the_checkpoints() -> None:
    with pytest.raises(SparkError, match="slot 1: the query has read up to offset 8, and the log ends at 3"):
        advance({0: 1, 1: 8}, {0: 4, 1: 3}, None, never_read)
    with pytest.raises(SparkError, match=r"slot 7.* ends at 0"):
        advance({7: 1}, {0: 4}, None, never_read)
