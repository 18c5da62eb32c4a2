"""A table is published like its rows, with gaps as null, and an error says which rows were published."""

import asyncio
import math
import random
from datetime import date, datetime, timedelta
from decimal import Decimal
from zoneinfo import ZoneInfo

import msgspec
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest

from cluster.client.core import tables
from cluster.client.core.attributes import AttributePacker, Limits
from cluster.errors import ConnectionLostError, RejectedError
from cluster.testing import LocalCluster
from tests.support.conversation import simulated

MADRID = datetime(2025, 6, 1, 14, 0, 0, 250, tzinfo=ZoneInfo("Europe/Madrid"))
COLUMNS = {
    "float": (pa.array([0.5, math.nan, None]), [0.5, None, None]),
    "int": (pa.array([2**62 + 1, 0, None]), [2**62 + 1, 0, None]),
    "bool": (pa.array([True, False, None]), [True, False, None]),
    "a.text": (pa.array(["é", "", None]), ["é", "", None]),
    "category": (pa.array(["a", "a", None]).dictionary_encode(), ["a", "a", None]),
    "time": (pa.array([MADRID, None, None]), [1748779200.00025, None, None]),
    "span": (pa.array([timedelta(seconds=1.5), timedelta(), None]), [1.5, 0.0, None]),
    "day": (pa.array([date(2025, 6, 1), None, None]), ["2025-06-01", None, None]),
    "decimal": (pa.array([Decimal("1.5"), None, None]), [1.5, None, None]),
    "empty": (pa.nulls(3), [None] * 3),
}
FORMS = {
    "arrow": lambda table: pa.concat_tables([table[:1], table[1:]]),
    "batch": lambda table: table.to_batches()[0],
    "polars": pl.from_arrow,
    "pandas": lambda table: table.to_pandas(types_mapper={pa.int64(): pd.Int64Dtype()}.get),
    "pandas on arrow": lambda table: table.to_pandas(types_mapper=pd.ArrowDtype),
}
USERS = {"roles": {"r": {"publish": "n != 3 and n != 2500", "receive": "all"}}, "users": {"ana": {"role": "r"}}}


def rows_of(table):
    return [msgspec.msgpack.decode(one) for one in tables.pack_rows(table, AttributePacker(flatten_lists=True))]


@pytest.mark.parametrize("form", FORMS)
def test_every_library_gives_the_same_attributes(form):
    table = FORMS[form](pa.table({name: column for name, (column, _) in COLUMNS.items()}))
    expected = [{name: values[row] for name, (_, values) in COLUMNS.items()} for row in range(3)]
    before = repr(table)
    assert repr(rows_of(table)) == repr(expected)
    assert repr(table) == before
    assert rows_of(table[:0]) == []
    nested = FORMS[form](pa.table({"wind": [{"speed": math.nan, "at": MADRID}], 'p"': [[1.5, math.nan]]}))
    assert rows_of(nested) == [{"wind.speed": None, "wind.at": 1748779200.00025, 'p".0': 1.5, 'p".1': None}]


def test_pandas_columns_equal_their_cells():
    ticks = [random.Random(seed).randrange(-(2**61), 2**61) for seed in range(50)]
    frame = pd.DataFrame({"t": pd.to_datetime(ticks, utc=True), "d": pd.to_timedelta(ticks)})
    assert rows_of(frame) == rows_of(frame.to_dict("records"))
    assert rows_of(pd.DataFrame({"id": pd.Categorical([2**60 + 1, None])})) == [{"id": 2**60 + 1}, {"id": None}]


def test_the_keys_of_a_pandas_index_are_published():
    frame = pd.DataFrame({"truck": ["a", "a"], "stop": [1, 1], "kg": [1, 2]})
    assert rows_of(frame.groupby(["truck", "stop"]).sum()) == [{"truck": "a", "stop": 1, "kg": 3}]
    assert rows_of(frame.set_index("truck", drop=False)) == rows_of(frame)


@pytest.mark.parametrize(
    ("table", "says"),
    [
        (pd.DataFrame({"a": [1]}, index=[MADRID]), "the index has no name"),
        (pd.DataFrame([[1, 2]], columns=["a", "a"]), "several columns named 'a'"),
        (pd.DataFrame([[1]]), "names are strings"),
        (pl.LazyFrame({"a": [1]}), "collect"),
        ({"a": [1]}, "not a dict"),
        (pd.DataFrame(index=[0]), "no columns"),
    ],
)
def test_an_unusable_table_is_rejected(table, says):
    with pytest.raises(RejectedError, match=says):
        rows_of(table)


def test_a_table_gives_the_bytes_and_the_error_of_its_rows(monkeypatch):
    def outcome(rows):
        found = []
        try:
            found.extend(tables.pack_rows(rows, AttributePacker(Limits(3, 30, 50))))
        except RejectedError as error:
            found.append(error.reason)
        return found

    monkeypatch.setattr(tables, "SLICE_CELLS", 6)
    pools = [[0, -1, 2**64 - 1], [0.0, 1e308, -2.5], ["", "é", "x" * 21], [True, False]]
    odd = [2**64, -(2**63) - 1, math.inf, "\ud800", "é" * 16, b"", {"x": 1}, [], 1, 1.5, ""]
    for rng in map(random.Random, range(200)):
        columns = {name: [*rng.choice(pools), None] for name in "abc"[: rng.randint(1, 3)]}
        rows = [{k: rng.choice(odd if rng.random() < 0.05 else v) for k, v in columns.items()} for _ in range(9)]
        assert outcome(pd.DataFrame(rows, dtype=object)) == outcome(rows)


@simulated
async def test_an_error_names_its_rows_and_what_was_published():
    frame = pd.DataFrame({"n": range(3000), "v": 1.0})
    frame.loc[[2, 2800], "v"] = math.nan, math.inf
    async with LocalCluster(users=USERS) as cluster, cluster.connect(user="ana") as client:
        with pytest.raises(RejectedError, match=r"is nan.*\(row 2; the first 2 rows were published\)"):
            await client.publish_many(frame.to_dict("records"))
        with pytest.raises(RejectedError, match=r"^permission:.*\(row 3; the other 9 rows were published\)"):
            await client.publish_many(frame[:10])
        stream = await client.subscribe()
        with pytest.raises(RejectedError, match=r"is inf.*row 2800; the first 2800 .* except 2 ") as caught:
            await client.publish_many(frame)
        assert (list(caught.value.rows), caught.value.published) == ([3, 2500, 2800], 2798)
        assert await client.publish_many(frame[caught.value.published + len(caught.value.rows) :]) == 199
        received = [(await anext(stream)).attributes["n"] for _ in range(2997)]
        assert received == [n for n in range(3000) if n not in caught.value.rows]


@simulated
async def test_other_errors_say_what_was_published():
    async def closing():
        yield {"n": 1}
        await client.close(0)
        yield {"n": 2}

    async with LocalCluster() as cluster, cluster.connect() as client:
        with pytest.raises(ZeroDivisionError, match="the first 2 rows were published"):
            await client.publish_many({"n": 1 / n} for n in (2, 1, 0))
        with pytest.raises(ConnectionLostError, match="the first 0 rows were published, and the next 1 may"):
            await client.publish_many(closing())


@simulated
async def test_a_cancelled_call_says_what_was_published():
    async with LocalCluster() as cluster, cluster.connect() as client:
        with pytest.raises(TimeoutError) as caught:
            async with asyncio.timeout(0):
                await client.publish_many([{"n": 1}])
        assert "the next 1 may have been" in caught.value.__context__.__notes__[0]
