"""Random sequences of queries on one DataFrame return what they return on plain Parquet.

Spark reuses a source's reader for all queries on a DataFrame, so a query must leave no trace in it.
"""

import random
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest
from pyspark.sql import DataFrame, SparkSession

from tests.support.selection import slow, soak

Query = Callable[[DataFrame, str], DataFrame]
"""Builds a query from a DataFrame and the name of its temporary view."""

COLUMNS = ["slot", "offset", "epoch", "publisher", "time_published", "time_accepted", "date"]
PERIODS = [
    ({}, "true"),
    ({}, "true"),
    ({"since": "2017-06-02"}, "date >= '2017-06-02'"),
    ({"until": "2017-06-01T14:00:00.250+02:00"}, "time_accepted < timestamp'2017-06-01 12:00:00.250'"),
]
"""Options of the source, and the conditions that select the same rows."""


def condition(rng: random.Random) -> str:
    compared = rng.choice(["<", "<=", "=", "!=", ">=", ">"])
    one = rng.choice(
        [
            f"offset {compared} {rng.randrange(520)}",
            f"slot {compared} {rng.randrange(4)}",
            f"epoch in ({rng.randrange(3)}, 7)",
            f"date {compared} '2017-06-0{rng.randint(1, 3)}'",
            f"time_accepted {compared} timestamp'2017-06-01 12:00:00.{rng.randrange(400):03}'",
            f"publisher like '%-{rng.randrange(8)}'",
            "time_published is null",
        ]
    )
    if rng.random() < 0.3:
        return f"{one} {rng.choice(['and', 'or', 'and not'])} ({condition(rng)})"
    return one


def queries(rng: random.Random) -> dict[str, Query]:
    """Return one query of each kind, by description."""
    one, other = condition(rng), condition(rng)
    return {
        "all rows": lambda frame, _: frame,
        "count by slot": lambda frame, _: frame.groupBy("slot").count(),
        f"where {one}": lambda frame, _: frame.where(one).select("slot", "offset"),
        f"first rows where {one}": lambda frame, _: frame.where(one).orderBy("slot", "offset").limit(5),
        f"union of {one}; {other}": lambda frame, _: frame.where(one).union(frame.where(other)),
        f"union of {one}; all": lambda frame, _: frame.where(one).union(frame),
        f"join of {one}; {other}": lambda frame, _: frame.where(one).join(frame.where(other), "offset", "semi"),
        "count of the view": lambda frame, view: frame.sparkSession.sql(f"select count(*) from {view}"),
        f"view where {one}": lambda frame, view: frame.sparkSession.sql(f"select * from {view} where {one}"),
    }


@pytest.mark.parametrize("seeds", [range(2), slow(range(2, 12)), soak(range(200))], ids=lambda seeds: str(len(seeds)))
def test_queries_on_one_dataframe_equal_those_on_plain_parquet(
    spark: SparkSession, two_days: Path, seeds: range
) -> None:
    everything = spark.read.parquet(str(two_days)).select(*COLUMNS)
    for seed in seeds:
        rng = random.Random(seed)
        options, period = rng.choice(PERIODS)
        ours = spark.read.format("kittiwake").options(columns=",".join(COLUMNS), **options).load(str(two_days))
        plain = everything.where(period)
        ours.createOrReplaceTempView("ours")
        plain.createOrReplaceTempView("plain")
        done = []
        for _ in range(4):
            name, query = rng.choice(list(queries(rng).items()))
            done.append(name)
            found, expected = Counter(query(ours, "ours").collect()), Counter(query(plain, "plain").collect())
            assert found == expected, f"seed {seed}, options {options}: {done}"
