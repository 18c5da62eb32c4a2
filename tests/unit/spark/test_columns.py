"""The columns that attributes get, and the readings that a table's rows have."""

import re
from collections import Counter

import pyarrow as pa
import pytest

from actors.tools.commands.pipeline import _lines
from cluster.config.pipeline import TableSettings
from cluster.errors import SparkError
from cluster.health.pipeline_status import PipelineReport, TableStatus
from cluster.spark.numerals import DECIMAL
from cluster.spark.pipeline.columns import FIXED, Layout, attributes_of, rebuilt, with_declared
from cluster.spark.pipeline.loading import with_rescued
from cluster.spark.pipeline.quantities import quantities
from cluster.spark.pipeline.state import State


def readings(rows, **state):
    found = quantities(rows, State(generation="", definition={}, **state), TableSettings())
    return {name: (list(places), list(values)) for name, places, values in found}


def test_a_corrected_attribute_counts_only_in_the_batches_without_its_expression():
    rows = pa.table({"_batch": [1, 2, 3, 4], "t": [1.0, -127, 3, 4], "t_derived": [None, None, 30.0, None]})
    assert readings(rows, sources={"t_derived": "\0t"}, corrected={"t": [2, 4]}) == {"t": ([0, 2, 3], [1, 30, 4])}


def test_a_rebuild_changes_only_the_columns_whose_settings_have_changed():
    columns = FIXED | {"a": "string", "a_number": "double", "b": "string", "b_number": "double", "c": "double"}
    kept = rebuilt(columns, TableSettings(columns={"b": "double"}), {"a_number": "a", "b_number": "b", "c": "\0c"})
    assert attributes_of(kept.columns) == {"a": "string", "a_number": "double", "station": "string", "b": "double"}
    assert kept.sources == {"a_number": "a"}


def test_an_attribute_is_newly_rescued_once_and_the_status_names_it():
    state, rescued = State(generation="", definition={}), Counter(f"a{one}" for one in range(300))
    state = with_rescued(with_rescued(with_rescued(state, rescued), rescued), Counter(["Flow Rate"]))
    assert (state.rescued, state.rescued_attributes) == (601, 301)
    report = PipelineReport(tables=[TableStatus(name="air", rescued_values=state.rescued_values)])
    assert _lines(report)[2].startswith("table air has rescued 'Flow Rate' (1), 'a299' (2), ")


def test_names_that_delta_lake_refuses_are_replaced():
    names = ["a b", "no2", "NO2", "No2", "a_b", "Temp(C)", "", "_batch", "ts", "\0x", "n" * 256, "\xb5g", "\u03bcg"]
    layout = Layout(FIXED, {}).with_found({name: {"numbers"} for name in names}, TableSettings(time="ts"))
    assert attributes_of(layout.columns).keys() - layout.sources.keys() == {"no2", "a_b", "\xb5g"}
    assert layout.sources == {
        "NO2_number": "NO2",
        "No2_number_2": "No2",
        "a_b_number": "a b",
        "Temp_C": "Temp(C)",
        "_number": "",
        "_batch_number": "_batch",
        "\u03bcg_number": "\u03bcg",
    }
    with pytest.raises(SparkError, match="cannot be the key"):
        with_declared(FIXED, TableSettings(key="device id"))


def test_a_full_table_still_takes_numbers_and_the_topic():
    full = Layout(FIXED | {f"junk{one}": "string" for one in range(500)}, {})
    shape = {"word": {"strings"}, **{f"a{one}": {"integers"} for one in range(600)}, "topic": {"strings"}}
    added = full.with_found(shape, TableSettings()).columns.keys() - full.columns.keys()
    assert added == {"topic", *(f"a{one}" for one in range(500))}


def test_numeric_text_ends_where_a_double_loses_integers():
    for one in (2**53 + sign * 10**power for power in range(16) for sign in (-1, 0, 1)):
        assert bool(re.match(DECIMAL.replace(r"\z", r"\Z"), str(one))) == (one < 2**53)


def test_the_numbers_that_an_earlier_release_rescued_or_stored_as_text_count():
    rescued = [[("temp", "9")], None, [("temp", "21.5"), ("Flow Rate", "1.0E7"), ("id", "0042"), ("time", "12")], None]
    maps = pa.array(rescued, pa.map_(pa.string(), pa.string()))
    rows = pa.table({"station": ["7"] * 4, "temp": [None, "unavailable", None, "3"], "_rescued": maps})[1:]
    assert readings(rows) == {"temp": ([1, 2], [21.5, 3]), "Flow Rate": ([1], [1e7])}
