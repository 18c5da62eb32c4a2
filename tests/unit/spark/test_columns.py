"""The columns that attributes get, and the readings that a table's rows have."""

import re

import pyarrow as pa
import pytest

from cluster.config.pipeline import TableSettings
from cluster.errors import SparkError
from cluster.spark.pipeline.columns import DECIMAL, FIXED, Layout, attributes_of, with_declared
from cluster.spark.pipeline.quantities import quantities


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
    found = {name: (list(places), list(values)) for name, places, values in quantities(rows, {}, TableSettings())}
    assert found == {"temp": ([1, 2], [21.5, 3]), "Flow Rate": ([1], [1e7])}
