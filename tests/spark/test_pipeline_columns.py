"""Which columns the values reach, derived columns, and the work that a round takes."""

import random
from pathlib import Path

import pyarrow.parquet as pq
import pytest
from click.testing import CliRunner

from actors.tools.commands.config import check
from cluster.config.pipeline import TableSettings
from cluster.errors import SparkError
from cluster.output.disk import open_disk
from cluster.spark.pipeline import columns, loading, restoring, tuning
from cluster.spark.pipeline.delta import Table
from cluster.spark.pipeline.derived import derived_type, strictly
from cluster.spark.storage import SparkStorage
from cluster.wire.content import ABOUT_HEADS, CONTENT
from tests.spark.support import Lake
from tests.support.output.pipeline_oracle import rows_of

HOURLY = TableSettings(every=("1h",), stamps="start")


@pytest.fixture
def lake(spark, tmp_path):
    return Lake(spark, tmp_path)


@pytest.fixture(params=["small", pytest.param("large", marks=pytest.mark.slow)])
def any_size(request, monkeypatch):
    if request.param == "large":
        monkeypatch.setattr(tuning, "INTERPRETED_ROWS", 0)


def load(lake, table, *batches):
    for place, batch in enumerate(batches):
        lake.publish(*batch)
        if not place:
            lake.start(air=table)
        status = lake.run()
    return status


def values(row):
    return {name: one for name, one in row.items() if one is not None and name not in columns.FIXED}


def sums(lake):
    return {row["quantity"]: row["sum"] for row in rows_of(lake.to, "air_1h")}


def test_every_number_gets_a_column_whatever_came_first(lake, any_size):
    first = {"temp": "unavailable", "value": "Online", "door": True, "RH": 1, "id": 100, "Time": "2026-01-01T10:00"}
    later = {"temp": 21.5, "value": "7", "door": 1, "rh": 2, "id": "0042", "Flow Rate": 3, "${a}'\\": 4}
    status = load(lake, HOURLY, [first], [later, {"id": "1685E6"}])
    numbers = {"temp_number": 21.5, "value_number": 7, "door_number": 1, "rh_number": 2, "Flow_Rate": 3, "$_a_'\\": 4}
    assert values(lake.rows()[1]) == numbers | {"value": "7"}
    assert sums(lake) == later | {"value": 7, "RH": 1, "id": 100}
    assert (status.rescued_values, status.rescued_attributes) == ({"id": 2}, 1)
    lake.check()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_the_aggregates_do_not_depend_on_the_order_even_in_a_full_table(lake, monkeypatch, seed):
    monkeypatch.setattr(columns, "ATTRIBUTES_MAX", 3)
    monkeypatch.setattr(columns, "NUMBERS_MAX", 5)
    rng, sent = (
        random.Random(seed),
        [1, 2.5, 1e-200, 1e22, 2**53 - 1, 2**53, "3", " -4e1", "007", "1.0e999", "n/a", True],
    )
    rows = [{name: one} for name in ("a", "A", "a b", "a_b", "a_number", "quantity") for one in sent]
    rows += [{"quantity": one, "a": 5, "A": 6} for one in ("a", "other")]
    rows += [{"device": one, "a": 7} for one in (28, "28", "1.50", 2**60)]
    rng.shuffle(rows)
    load(lake, HOURLY, rows[:2], rows[2:9], rows[9:])
    lake.check()


@pytest.mark.slow
def test_a_round_writes_only_its_own_columns_with_one_job(lake):
    table = TableSettings(filter="missing other")
    load(lake, table, [{f"junk{one}": "x" for one in range(600)}], [{"temp": 1}], [{"temp": "n/a"}])
    context, before = lake.spark.sparkContext, set(Path(lake.to).glob("air/data-*/*"))
    context.setJobGroup("narrow", "")
    for batch in ([{"temp": 2}, {"temp": "n/a"}], [{"other": 1}]):
        lake.publish(*batch)
        status = lake.run()
    (file,) = set(Path(lake.to).glob("air/data-*/*")) - before
    assert pq.read_schema(file).names == [*columns.FIXED, "station", "temp"]
    assert len(context.statusTracker().getJobIdsForGroup("narrow")) == 1
    assert (len(status.rescued_values), status.rescued_attributes) == (loading.RESCUED_NAMES, 102)
    lake.check()


@pytest.mark.slow
@pytest.mark.parametrize("width", [14, 51])
def test_a_wide_query_compiles(lake, monkeypatch, width):
    monkeypatch.setattr(tuning, "INTERPRETED_ROWS", 0)
    lake.spark.conf.set("spark.sql.codegen.fallback", "false")  # Spark then raises what it would log
    try:
        load(lake, HOURLY, [{f"a{at}": one for at in range(width)} | {"time": one} for one in (1, 1.5, "2", "n/a")])
    finally:
        lake.spark.conf.unset("spark.sql.codegen.fallback")
    lake.check()


@pytest.mark.slow
def test_messages_that_are_no_readings_are_counted_and_get_no_columns(lake):
    status = load(
        lake, HOURLY, [{"temp": 1}, {"value": "Online", CONTENT: f'-{ABOUT_HEADS[0]}{{"kind":"online"}}}}\n'}]
    )
    assert (status.rows, status.not_readings) == (1, 1)
    assert "value" not in lake.rows()[0]


@pytest.mark.slow
def test_a_rejected_row_keeps_the_name_that_its_side_topic_implies(lake):
    mark = f'-{ABOUT_HEADS[0]}{{"kind":"reading","names":{{"station":"anna"}}}}}}\n'
    load(lake, TableSettings(expect={"near": "acc < 100"}), [{"acc": 500, CONTENT: mark}])
    assert lake.rows("air_rejected")[0]["attributes"] == '{"acc":500,"station":"anna"}'


@pytest.mark.slow
def test_derived_columns_are_aggregated_and_survive_bad_values(lake, any_size, caplog):
    derive = {
        "wet": "coalesce(rh, RH, `a.b c`) -- three spellings",
        "t": "if(station = 'a', t - 1, t)",
        "ratio": "nullif(8 / t, 0) + 8 / t",
        "root": "sqrt(t - 1)",
        "code": "to_number(state, '9')",
        "loud": "upper(state)",
        "typo": "tmp * 2",
        "late": "hour(time) > 11",
    }
    table = TableSettings(every=("1h",), stamps="start", columns={"state": "string"}, derive=derive)
    sent = [{"t": "n/a", "RH": 1}, {"t": "2", "rh": 2, "state": 5}, {"t": 0, "a.b c": 4, "state": "on"}]
    status = load(lake, table, [one | {"station": "a"} for one in sent])
    assert [(row["t"], row["t_derived"], row["loud"], row["late"]) for row in lake.rows()[1:]] == [
        (2, 1, "5", True),
        (0, -1, "ON", True),
    ]
    assert sums(lake) == {"wet": 7, "t": 0, "ratio": 8, "root": 1, "code": 5, "RH": 1, "rh": 2, "a.b c": 4}
    assert status.rescued_values == {"t": 1, "derive.ratio": 1, "derive.root": 1, "derive.code": 1}
    assert [one.split()[2] for one in caplog.messages if "uses no attribute" in one] == ["derive.typo"]
    lake.start(air=TableSettings(every=("1h",), stamps="start", columns=table.columns, derive={"t": "t + 10"}))
    lake.rebuild("air")
    assert lake.run().rescued_values == {"t": 1}
    assert sums(lake) == {"t": 22, "RH": 1, "rh": 2, "a.b c": 4}


@pytest.mark.slow
@pytest.mark.parametrize(
    "bad",
    [
        "",
        "a +",
        "nope(a)",
        "a.b",
        "sum(a)",
        "lag(a) over (order by a)",
        "rand()",
        "explode(array(a))",
        "array(a)",
        "a = 'ON'",
        "*",
        "a b",
        "1), (2",
    ],
)
def test_a_bad_expression_is_refused(spark, bad):
    table = TableSettings(derive={"x": bad})
    with strictly(spark, table), pytest.raises(SparkError, match=r"derive\.x: "):
        derived_type(spark, table, "x")


@pytest.mark.slow
def test_config_check_names_the_bad_expression(tmp_path):
    (file := tmp_path / "c.yaml").write_text("pipeline: {to: lake, tables: {air: {derive: {a: b + 1, c: nope(b)}}}}")
    assert "pipeline.tables.air.derive.c: [UNRESOLVED_ROUTINE]" in str(CliRunner().invoke(check, [str(file)]).exception)


@pytest.mark.slow
def test_stored_rows_convert_back_to_their_attributes(lake):
    odd = [1.5, 1e300, 2**64 - 1, "1.10", "007", 'a"b', True]
    sent = [{"word": one, "a b": 0.5, "n" * 300: one} for one in odd] + [{"time": "2001-02-03T04:05:06.000007Z"}]
    bad = [{"bad": True, "x": one} for one in (*odd, "12", "true", None)]
    load(lake, TableSettings(expect={"good": "missing bad"}), [{"word": "a"}], sent + bad)
    storage = SparkStorage(lake.spark, open_disk(lake.to))
    table, rejected = Table(storage.disk, "air"), Table(storage.disk, "air_rejected")
    assert table.refresh() & rejected.refresh()
    rows = restoring.restored(table.read(storage, table.files()), table.columns, table.state)
    rows = rows.unionByName(restoring.restored_rejected(rejected.read(storage, rejected.files()), table.state))
    rows = rows.orderBy("offset").collect()
    found = [one.numbers | one.integers | one.strings | one.flags | dict.fromkeys(one.nulls) for one in rows]
    assert found[1:] == sent + bad
