"""Filters with expressions select the same rows in the plain evaluator, the index, a replay, Spark and DuckDB."""

import random
from itertools import product

import duckdb
import pytest
from pyspark.sql import functions as F

from cluster.language import parse
from cluster.language.terms import term_of
from cluster.spark import read
from cluster.spark.filters import filter_column, truth
from cluster.spark.terms import value_sql
from tests.support.output.rows import append, make_row
from tests.support.rules.computed_filters import EXTREMES, MACROS, NUMBERS, filters, indexed, readings, replayed
from tests.support.selection import slow, soak


def stored(spark, path, drawn):
    append(path, 0, [make_row(number, one) for number, one in enumerate(drawn)])
    return read(spark, str(path), native=True)


def results(frame, columns):
    rows = sorted(frame.select("offset", *(one.alias(f"c{n}") for n, one in enumerate(columns))).collect())
    return list(map(list, zip(*rows, strict=True)))[1:]


@pytest.mark.parametrize(("seed", "count"), [(0, 4), slow(1, 40), soak(2, 150)])
def test_five_evaluators_agree(spark, tmp_path, seed, count):
    chosen, drawn = filters(seed, count), readings(seed, 200)
    frame = stored(spark, tmp_path, drawn)
    in_spark = results(frame, [truth(one.tree, frame) for one, _ in chosen])
    in_index = indexed([one for one, _ in chosen], drawn)
    with duckdb.connect(config={"threads": 1}) as database:
        database.execute(f"{MACROS} create table log as from '{tmp_path}/**/*.parquet'")
        for (one, sql), of_spark, of_index in zip(chosen, in_spark, in_index, strict=True):
            plain = [one.evaluate(reading) for reading in drawn]
            assert of_spark == plain, one
            assert [row[0] for row in database.sql(f'select {sql} from log order by "offset"').fetchall()] == plain, one
            assert of_index == replayed(one, tmp_path, len(drawn)) == [n for n, true in enumerate(plain) if true], one


@pytest.mark.slow
@pytest.mark.parametrize("ansi", ["true", "false"])
def test_arithmetic_is_exact_to_the_last_bit(spark, tmp_path, ansi):
    rng, session = random.Random(0), spark.newSession()
    session.conf.set("spark.sql.ansi.enabled", ansi)
    pairs = list(product((*NUMBERS, *EXTREMES, 5e-324, "ΟΔΟΣ İ", "\U0001f600", "\uffff", True, None), repeat=2))
    pairs += [[rng.randrange(-(2**63), 2**64) >> rng.choice((0, 0, 9, 40)) for _ in "ab"] for _ in range(1000)]
    drawn = [{"a": a, "b": b} for a, b in pairs]
    texts = [*(f"a {sign} b > 0" for sign in "+-*/"), "abs(a) > 0", "a < b", "a == `b`", "lower(a) == ''"]
    terms = [term_of(parse(one).tree.attribute) for one in texts]
    found = results(stored(session, tmp_path, drawn), [F.expr(value_sql(one.node)) for one in terms])
    for text, term, values in zip(texts, terms, found, strict=True):
        for reading, one in zip(drawn, values, strict=True):
            value = next((each for each in (one.i, one.n, one.s, one.b) if each is not None), None)
            assert value == term.compute(reading), (text, reading)


@pytest.mark.slow
def test_long_expressions_and_odd_names_need_no_python_worker(spark, tmp_path):
    name = "it's ${x} \\é("
    frame = stored(spark, tmp_path, [{"a": 1, f"{name}.0": "'${y}"}, {"a": 2}])
    texts = [" + ".join("a" * 60) + " == 60", f'any(`{name}`) == "\'${{y}}"']
    columns = [filter_column(one, frame) for one in texts]
    assert results(frame, columns) == [[True, False]] * 2
    assert "Python" not in frame.where(columns[1])._jdf.queryExecution().executedPlan().toString()
