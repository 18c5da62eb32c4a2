"""A filter's Spark column equals the Arrow evaluator, for true, false and unknown."""

import math
import random
from pathlib import Path

import pytest
from pyspark.sql import SparkSession

from cluster.language import tree as nodes
from cluster.language.filter import parse
from cluster.language.geo import metres_between
from cluster.language.text import tree_of_text
from cluster.output.evaluate import true_rows
from cluster.output.reader import open_log
from cluster.output.subscribed import subscribed_rows
from cluster.spark import read
from cluster.spark.filters import filter_column, truth
from tests.support.output.rows import append, make_row
from tests.support.rules.filters import NUMBERS, filters, near_values, random_attributes
from tests.support.selection import slow, soak


def stored(spark, path, rows):
    append(path, 0, rows)
    log = open_log(path)
    return read(spark, str(path), native=True), log.read(log.segments()[0]).combine_chunks().to_batches()[0]


def results(frame, columns):
    rows = sorted(frame.select("offset", *(one.alias(f"c{n}") for n, one in enumerate(columns))).collect())
    return list(zip(*rows, strict=True))[1:]


def check(spark, path, trees, drawn):
    frame, batch = stored(spark, path, [make_row(number, one) for number, one in enumerate(drawn)])
    for tree, found in zip(trees, results(frame, [truth(one, frame) for one in trees]), strict=True):
        wanted = zip(true_rows(tree, batch), true_rows(nodes.Not(tree), batch), strict=True)
        for attributes, one, (true, false) in zip(drawn, found, wanted, strict=True):
            assert one is (True if true else False if false else None), f"{tree} on {attributes}"


@pytest.mark.parametrize(("seed", "count"), [(0, 10), soak(3, 150), soak(1, 50), slow(2, 30)])
def test_random_filters(spark: SparkSession, tmp_path: Path, seed: int, count: int) -> None:
    rng, chosen = random.Random(seed), filters(seed, count, levels=seed % 3)
    drawn = [near_values(one.normal_form, rng) for one in chosen for _ in range(4)]
    check(spark, tmp_path, [one.tree for one in chosen], drawn + [random_attributes(rng) for _ in range(200)])


@pytest.mark.slow
def test_numbers_at_the_limits_of_doubles(spark: SparkSession, tmp_path: Path) -> None:
    trees = [nodes.comparison("a", sign, bound) for sign in nodes.COMPARISONS for bound in NUMBERS]
    trees += [nodes.member_of("a", [zero, *range(10, 30)]) for zero in (0, -0.0)]
    check(spark, tmp_path, trees, [{"a": one} for one in (*NUMBERS, math.nan, math.inf, -math.inf, "1", True)])


def test_patterns(spark: SparkSession, tmp_path: Path) -> None:
    topics = ["#", "+", "a/#", "+/#", "a/+", "/+", "+/+/b", "$SYS/#", "a.b", "/#"]
    likes = ["%a%a%a%a%a%a%a%a%b", "_", "%_/_%", "a.b"]
    trees = [nodes.string_match("t", "matches", one) for one in topics]
    trees += [nodes.string_match("t", "like", one) for one in likes]
    texts = ["", "a", "a\n", "a/", "a/b", "ab", "a/\n/b", "/", "$SYS/a", "$", "a.b", "axb", "\U0001f600", "a" * 500]
    check(spark, tmp_path, trees, [{"t": one} for one in texts])


def test_positions_on_a_boundary(spark: SparkSession, tmp_path: Path) -> None:
    rng = random.Random(1)
    places = [(y, x / 2) for y in range(-1, 11) for x in range(-1, 20)] + [(90, 3), (1, 180), (1, -180), (math.nan, 1)]
    places += [(y, math.nextafter(9 - y, rng.choice((0, 9)))) for y in (rng.uniform(0, 9) for _ in range(100))]
    areas = "((0 0, 9 0, 0 9, 0 0), (1 1, 5 1, 1 5, 1 1)), ((170 0, 180 0, 180 90, 170 0))"
    radius = metres_between(3, 4.5, 1, 1)
    trees = [tree_of_text(f"within(y, x, 'MULTIPOLYGON ({areas})')")]
    trees += [nodes.near("y", "x", 1, 1, metres) for metres in (radius, math.nextafter(radius, 0))]
    check(spark, tmp_path, trees, [{"y": y, "x": x} for y, x in places])


def test_results_and_records_match_as_for_a_subscriber(spark: SparkSession, tmp_path: Path) -> None:
    from cluster.config.ngsi import SERVER_CLIENT_ID

    publishers = ("sensor", "condition/hot", "condition/shared:1", SERVER_CLIENT_ID)
    sent = [{"a": 1}, {"a": 1, "condition": "hot"}, {"a": 1, "condition": "cold"}, {"a": 1, "ngsi.writer": None}]
    frame, batch = stored(spark, tmp_path, [make_row(0, one)._replace(publisher=p) for one in sent for p in publishers])
    texts = ["true", "exists condition", "a == 1 or condition == 'hot'", "b > 1"]
    wanted = [tuple(subscribed_rows(parse(one), batch).tolist()) for one in texts]
    assert results(frame, [filter_column(one, frame) for one in texts]) == wanted
