"""A thread pauses in proportion to its work, within a limit, and not while it is awaited."""

from unittest.mock import Mock

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from actors.broker.storage import pauses
from actors.broker.storage.pauses import Pauses
from cluster.output.rows import Row, table_of
from cluster.output.schema import SCHEMA
from cluster.output.segments import encode_segment


def pauses_after(monkeypatch, steps_s, within_s, hurried_at=None):
    """Return the pauses that follow steps of these CPU times, and their total."""
    clock, taken = Mock(return_value=7.0), []
    monkeypatch.setattr(pauses, "time", Mock(thread_time=clock, monotonic=lambda: clock() + sum(taken)))
    own = Pauses(Mock(wait=lambda pause_s: taken.append(pause_s) or len(taken) == hurried_at))
    own.begin(within_s)
    for step_s in steps_s:
        clock.return_value += step_s
        own.take()
    return taken, own.taken_s


def test_short_steps_add_up_to_one_pause(monkeypatch):
    assert pauses_after(monkeypatch, [0.003], 1) == ([], 0)
    assert pauses_after(monkeypatch, [0.003] * 3, 1) == (pytest.approx([0.018]), pytest.approx(0.018))


def test_the_pauses_of_a_task_are_limited(monkeypatch):
    assert pauses_after(monkeypatch, [0.1] * 5, 0.7) == (pytest.approx([0.3, 0.2]), pytest.approx(0.5))
    assert pauses_after(monkeypatch, [0.1] * 5, 0) == ([], 0)


def test_a_request_ends_the_pauses(monkeypatch):
    assert pauses_after(monkeypatch, [0.1] * 5, 9, hurried_at=2) == (pytest.approx([0.3, 0.3]), pytest.approx(0.3))


def test_encoding_a_segment_pauses_between_its_columns():
    table, pause = table_of(0, [Row(n, 0, "p", 0, n, None, 0, 0, {"a": n}, [0], ["c"]) for n in range(9)]), Mock()
    assert pq.read_table(pa.BufferReader(encode_segment([table], pause)))["offset"].to_pylist() == list(range(9))
    assert pause.call_count > len(SCHEMA)
