"""The pipeline's pure decisions, which need no Spark session."""

import pytest
from msgspec.structs import replace

from cluster.config.pipeline import TableSettings
from cluster.errors import SparkError
from cluster.output.manifest import Lost
from cluster.output.reader import SlotRange
from cluster.spark.pipeline import columns, files
from cluster.spark.pipeline.columns import FIXED
from cluster.spark.pipeline.files import DataFile
from cluster.spark.pipeline.state import Gap, LogView, changed_settings, first_state, next_batch

TABLE = TableSettings()


def log(*slots, ids=("a",), **more):
    return LogView(ids, {slot: SlotRange(*one) for slot, one in enumerate(slots)}, **more)


def having_read(view):
    return replace(next_batch(first_state(TABLE, view), view, 10**9, 0).state, rows=1)


def ranges(state, view, rows_max=10**9):
    return next_batch(state, view, rows_max, 0).ranges


def file(size=1, rows=1, times=(0, 0), serials=(1, 1)):
    return DataFile("", size, rows, 0, times, serials)


def test_slots_share_a_batch_in_proportion_and_none_starves():
    view = log((0, 900), (50, 149), (7, 8), (3, 3))
    batch = next_batch(first_state(TABLE, view), view, 100, 0)
    assert (batch.ranges, batch.gaps) == ({0: (0, 90), 1: (50, 60), 2: (7, 8)}, [])
    assert batch.state.positions == {"a": {0: 90, 1: 60, 2: 8, 3: 3}}


def test_a_slot_that_returns_continues_and_a_new_one_starts_at_zero():
    state = next_batch(having_read(log((0, 5), (0, 6))), log((0, 5)), 100, 0).state
    assert ranges(state, log((0, 5), (0, 9), (0, 2))) == {1: (6, 9), 2: (0, 2)}


def test_expired_and_lost_rows_are_counted_once():
    view = log((20, 40), (4, 4), lost={0: [Lost(0, 3, ""), Lost(28, 31, "")]})
    first = next_batch(having_read(log((0, 5))), view, 10, 7)
    assert first.gaps == [Gap(0, 5, 20, 7), Gap(0, 28, 30, 7), Gap(1, 0, 4, 7)]
    state = next_batch(first.state, view, 10, 8).state
    assert state.gap_rows == 15 + 4 + 4
    assert next_batch(state, view, 10, 9).state == state


def test_another_log_is_read_from_its_start_and_the_first_continues_if_it_returns():
    state, other = having_read(log((0, 5))), log((0, 9), ids=["b"])
    assert ranges(state, other) == {0: (0, 9)}
    assert ranges(next_batch(state, other, 100, 0).state, log((0, 7))) == {0: (5, 7)}


def test_a_log_that_gets_an_id_continues():
    assert ranges(having_read(log((0, 5))), log((0, 7), ids=["0", "a"])) == {0: (5, 7)}
    batch = next_batch(having_read(log((0, 5), ids=[])), log((0, 7)), 100, 0)
    assert (batch.ranges, batch.state.positions) == ({0: (5, 7)}, {"a": {0: 7}})


def test_a_restored_log_continues_where_it_differs():
    restored = log((0, 9), (0, 9), ids=["b"], shared={"a": {0: 3, 1: 8}})
    assert ranges(having_read(log((0, 5), (0, 5))), restored) == {0: (3, 9), 1: (5, 9)}


def test_a_log_that_has_shrunk_is_an_error():
    with pytest.raises(SparkError, match="ends at 4"):
        ranges(having_read(log((0, 5))), log((0, 4)))


def test_only_settings_that_change_rows_need_a_rebuild():
    state = first_state(TableSettings(filter="a>1", expect={"x": "b > 0"}), log())
    assert changed_settings(state, TableSettings(filter="a > 1", expect={"x": "b>0"}, every=("1h",))) == []
    assert changed_settings(state, TableSettings(filter="a > 2", key="id")) == ["key"]
    present = FIXED | {"station": "string", "t": "double", "Rh": "double"}
    declared = TableSettings(columns={"t": "long", "rh": "double", "new": "long"})
    assert columns.clashing(present, declared, {}) == ["columns.t"]


def test_a_day_of_rounds_leaves_few_files_and_rewrites_each_row_a_few_times():
    table, written, most = [], 0, 0
    for batch in range(17_280):
        table.append(file(size=30_000, serials=(batch, batch)))
        if small := files.to_merge(table):
            merged = file(size=sum(one.size for one in small), serials=(small[0].serials[0], small[-1].serials[1]))
            table = [one for one in table if one not in small] + [merged]
            written += merged.size
        most = max(most, len(table))
    assert most <= 50
    assert written < 6 * sum(one.size for one in table)


def test_a_merge_of_large_files_takes_few():
    assert len(files.to_merge([file(size=50 * 2**20)] * 9)) == 2


def test_a_correction_rewrites_only_the_files_of_its_windows():
    full = [file(rows=files.AGGREGATE_FILE_ROWS, times=one) for one in [(0, 10), (10, 20), (21, 30), (31, 40)]]
    last = file(times=(41, 42))
    assert files.with_windows([*full, last], [50, 10, -5, 40]) == [full[0], full[1], full[3]]
