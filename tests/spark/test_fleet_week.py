"""A week of the mixed fleet gives the same aggregates in any order and batching: those that DuckDB computes."""

import itertools
import random
from datetime import UTC, datetime

import duckdb
import numpy as np
import polars as pl
import pytest
from polars.testing import assert_frame_equal

from bench.fleet.traffic import history
from cluster.config.pipeline import TableSettings
from cluster.exit_point.matched import stored_attributes
from tests.spark.support import Lake
from tests.support.inputs.device_messages import published
from tests.support.output.pipeline_oracle import delta_table
from tests.support.output.rows import DAY_US, append, make_row

pytestmark = pytest.mark.slow

DEVICES, PERIOD_S, WEEK_S = 21, 700, 7 * 86_400
START_S = datetime(2026, 3, 25, 10, tzinfo=UTC).timestamp()
"""In Madrid, the fifth day has 23 hours."""
TABLE = TableSettings(every=("15m", "1h", "1d"), timezone="Europe/Madrid", stamps="end")
STARTS = {
    "15m": "time_bucket(INTERVAL 15 MINUTES, moment)",
    "1h": "date_trunc('hour', moment)",
    "1d": "date_trunc('day', moment)",
}
AGGREGATES = """
WITH neighbours AS (
    SELECT *, lag(value, 2) OVER series AS z, lag(value) OVER series AS a, value AS b, lead(value) OVER series AS c,
        lead(value, 2) OVER series AS d
    FROM ledger WHERE quantity NOT IN ('lat', 'lon') WINDOW series AS (PARTITION BY key, quantity ORDER BY taken_s)
), marked AS (
    SELECT *, coalesce(if(
        a IS NULL,
        (c < b OR c > 1.1::DOUBLE * b) AND d > c AND least(abs(c - b), c) > 1000 * (d - c),
        a > 0 AND c >= a AND abs(b - a) > 10 * greatest(c - a, abs(a - coalesce(z, a)))
    ), false) AS is_stray FROM neighbours
), steps AS (
    SELECT *, to_timestamp(taken_s) - INTERVAL 1 MICROSECOND AS moment,
        lag(if(is_stray, NULL, value) IGNORE NULLS) OVER (PARTITION BY key, quantity ORDER BY taken_s) AS previous
    FROM marked
)
SELECT key, quantity, epoch_us({start}) AS start, count(*) AS readings, avg(value) AS mean, min(value) AS min,
    max(value) AS max, sum(value) AS sum, arg_min(value, taken_s) AS first, arg_max(value, taken_s) AS last,
    sum(CASE
        WHEN previous IS NULL OR is_stray THEN 0 WHEN value < 0.9::DOUBLE * previous THEN value ELSE value - previous
    END) AS increase
FROM steps GROUP BY ALL ORDER BY ALL"""
UNLISTED = {"switch:0.id", "params.switch:0.id"}
"""The numbers in the payloads that the ledger does not list as measurements."""


def names(message, path):
    """Return the names that the preset `shelly` gives to a value. The other presets keep the path."""
    return {message.topic.split("/", 2)[2]} if path == "value" else {path, path.removeprefix("params.")}


@pytest.fixture(scope="module")
def week():
    """Each message with its time, and with the attributes that the broker stores."""
    return [
        (round(at_s), one, stored_attributes(published(one.topic, one.payload, is_will=one.kind == "will")))
        for at_s, one in history(DEVICES, 1, WEEK_S // PERIOD_S, PERIOD_S, START_S)
    ]


@pytest.fixture(scope="module")
def expected(week):
    numbers = [
        (one.device, name, one.taken_s, float(value))
        for _, one, _ in week
        for path, value in one.numbers.items()
        for name in names(one, path)
    ]
    with duckdb.connect(config={"autoinstall_known_extensions": False}) as database:
        database.register("ledger", pl.DataFrame(numbers, ["key", "quantity", "taken_s", "value"], orient="row"))
        database.execute(f"SET TimeZone = '{TABLE.timezone}'")
        return {period: database.sql(AGGREGATES.format(start=start)).pl() for period, start in STARTS.items()}


@pytest.fixture(scope="module")
def first_results():
    return {}


def batches(week, seed):
    """Shuffle single messages or whole backlogs of devices, and cut them into batches of very different sizes."""
    rng, ranks, span_s = random.Random(seed), {}, (1, 5000, 100_000)[seed % 3]
    order = sorted(week, key=lambda one: ranks.setdefault((one[1].device, one[0] // span_s), rng.random()))
    # The worst beginnings: text in place of numbers, messages that are no readings, and unset clocks.
    mark = (b"unavailable", b"", b"config_schema", b"1970-", b"nline")[seed % 5]
    early = [place for place, one in enumerate(order) if mark in one[1].payload][: rng.randint(1, 30)]
    yield [order.pop(place) for place in reversed(early)]
    cuts = {round(len(order) * rng.random() ** rng.choice((1, 6))) for _ in range(rng.randint(1, 4))}
    yield from (order[first:stop] for first, stop in itertools.pairwise(sorted({0, *cuts, len(order)})))


def assert_equal(found, wanted):
    rounded = ["mean", "sum", "increase"]
    assert_frame_equal(found.drop(rounded), wanted.drop(rounded), check_exact=True)
    np.testing.assert_allclose(found[rounded].to_numpy(), wanted[rounded].to_numpy(), rtol=1e-11, atol=1e-8)


@pytest.mark.parametrize("seed", range(10))
def test_the_aggregates_equal_those_of_the_ledger(spark, tmp_path, week, expected, first_results, seed):
    lake, rng = Lake(spark, tmp_path), random.Random(seed)
    for number, batch in enumerate(batches(week, seed)):
        if seed % 2:  # a gateway delivers the batch after the week
            now_us = int(START_S + WEEK_S + number) * 10**6
            rows = [make_row(number, one | {"edge.time": float(at_s)}, time_us=now_us) for at_s, _, one in batch]
        else:  # a segment has the rows of one day
            rows = [make_row(number, one, time_us=at_s * 10**6) for at_s, _, one in batch]
            rows.sort(key=lambda row: row.time_accepted_us // DAY_US)
        append(lake.log, rng.randrange(3), rows)
        if not number or rng.random() < 0.3:
            lake.start(batch_rows=rng.choice((4000, 1_000_000)), fleet=TABLE)
        status = lake.run()
    while status.lag_rows or status.aggregates_lag_s:
        status = lake.run()
    readings = sum(one.kind == "reading" or one.topic.endswith("/relay/0") for _, one, _ in week)  # a relay's state
    assert (status.rows, status.not_readings) == (readings, len(week) - readings)
    for period, wanted in expected.items():
        found = pl.from_arrow(
            delta_table(lake.to, f"fleet_{period}").to_pyarrow_dataset().to_table(columns=wanted.columns)
        )
        found = found.with_columns(pl.col("start").dt.epoch()).sort("key", "quantity", "start")
        measured = found.filter(~pl.col("quantity").is_in(UNLISTED))
        assert set(measured["quantity"]) == set(wanted["quantity"])
        assert_equal(measured, wanted)
        assert_equal(found, first_results.setdefault(period, found))
