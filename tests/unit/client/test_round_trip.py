"""What is decoded equals what was published, or `publish` warns that it will not."""

import random
from dataclasses import field, make_dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Any, NewType, TypeAliasType
from uuid import UUID

import msgspec
import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pydantic
import pytest

from cluster.client.core.attributes import AttributePacker, Limits
from cluster.client.core.models import decoder_of
from cluster.client.core.tables import pack_rows
from cluster.errors import DecodeError, FilterError, RejectedError
from cluster.helpers import log_once
from cluster.language import F
from tests.support.selection import seeds

NOW = datetime(2026, 6, 1, 12, 0, 0, 123457, UTC)
EXACT = {
    int: [0, -(2**63), 2**62 + 1],
    float: [0.1, -1e300, 3.0],
    str: ["", "null", "12", "[]"],
    bool: [True, False],
    datetime: [NOW, NOW.replace(year=1900), datetime(9999, 1, 1, tzinfo=UTC)],
    timedelta: [timedelta(), timedelta(days=-400, microseconds=7)],
    Decimal: [Decimal("20.10"), Decimal(7), Decimal("0.1234567890123456")],
    UUID: [UUID(int=7)],
    Any: [1, "a", None, [], {}, [[], {"a": []}]],
}
LOSSY = {
    datetime: [NOW.replace(year=9000)],
    timedelta: [timedelta(days=900_000, microseconds=1)],
}
LOSSY_IN_MODELS = {datetime: [NOW.replace(tzinfo=None)], Any: [NOW, (1, 2), {"0": 1}, {"a.b": 1}]}
KEYS = ["a", "b,c", "0", "%2C"]


def as_dataclass(fields):
    return make_dataclass("M", [(name, hint, field(default_factory=make)) for name, hint, make in fields])


def as_struct(fields):
    return msgspec.defstruct("M", [(name, hint, msgspec.field(default_factory=make)) for name, hint, make in fields])


def as_pydantic(fields):
    hints = {name: (hint, pydantic.Field(default_factory=make)) for name, hint, make in fields}
    return pydantic.create_model("M", **hints)


def constant(value):
    return lambda: value


def random_model(rng, library, values, depth=0):
    """Return a class, and a function that makes instances. Defaults are random too, so a lost value shows."""
    fields = [(f"f{at}", *random_type(rng, library, values, depth + 1)) for at in range(rng.randint(1, 3))]
    model = library([(name, hint, constant(make())) for name, hint, make in fields])
    return model, lambda: model(**{name: make() for name, _, make in fields})


def random_type(rng, library, values, depth):
    form = rng.choice(["value"] if depth > 3 else ["value", "value", "list", "dict", "optional", "model"])
    if form == "value":
        kind = rng.choice(list(values))
        return kind, lambda: rng.choice(values[kind])
    if form == "model":
        return random_model(rng, library, values, depth)
    inner, make = random_type(rng, library, values, depth + 1)
    if form == "list":
        return list[inner], lambda: [make() for _ in range(rng.randint(0, 2))]
    if form == "dict":
        return dict[str, inner], lambda: {key: make() for key in rng.sample(KEYS, rng.randint(0, 2))}
    return (inner if inner is Any else inner | None), lambda: rng.choice([None, make()])


def joined(*tables):
    return {kind: [value for table in tables for value in table.get(kind, ())] for kind in EXACT}


def arrives(model, packed):
    try:
        return decoder_of(model)(msgspec.msgpack.decode(packed))
    except DecodeError as error:
        return error


@pytest.fixture
def warnings(caplog, monkeypatch):
    """A function that returns the warnings since its last call."""
    monkeypatch.setattr(log_once, "_logged", set())

    def taken():
        messages = caplog.messages
        caplog.clear()
        log_once._logged.clear()
        return messages

    return taken


@pytest.mark.parametrize("library", [as_dataclass, as_struct, as_pydantic])
@pytest.mark.parametrize("seed", seeds(2, 50))
def test_models_and_dicts_arrive_equal_or_with_a_warning(seed, library, warnings):
    rng = random.Random(seed)
    for values in [EXACT, joined(EXACT, LOSSY), joined(EXACT, LOSSY, LOSSY_IN_MODELS)] * 20:
        model, make = random_model(rng, library, values)
        packer, has_warned = AttributePacker(flatten_lists=True), False
        for sent in (make() for _ in range(8)):
            received = arrives(model, packer.pack(sent))
            has_warned |= bool(warnings())
            assert received == sent or has_warned
            assert not (has_warned and values is EXACT), sent
            if values is EXACT and library is as_pydantic:
                assert arrives(model, packer.pack(sent.model_dump())) == sent


def random_column(rng, depth=0):
    """Return an Arrow type, its annotation, and a function that makes values."""
    form = rng.choice(["value"] if depth > 2 else ["value", "list", "struct"])
    if form == "value":
        plain = [(pa.float64(), float), (pa.string(), str), (pa.bool_(), bool), (pa.timestamp("us", "UTC"), datetime)]
        kind, hint = rng.choice([*plain, (pa.float32(), float)])
        return kind, hint, lambda: rng.choice([20.1, 1e-7, 0.0] if kind == pa.float32() else EXACT[hint][:2])
    kind, hint, make = random_column(rng, depth + 1)
    if form == "list":
        return pa.list_(kind), list[hint], lambda: [make() for _ in range(rng.randint(0, 2))]
    return pa.struct({"a": kind}), dict[str, hint], lambda: {"a": make()}


@pytest.mark.parametrize("seed", seeds(2, 50))
def test_the_rows_of_a_table_arrive_equal(seed, warnings):
    rng = random.Random(seed)
    for _ in range(40):
        kind, hint, make = random_column(rng)
        model, rows = as_dataclass([("x", hint, lambda: None)]), [{"x": make()} for _ in range(4)]
        table = pa.Table.from_pylist(rows, pa.schema({"x": kind}))
        forms = [table, pl.from_arrow(table), table.to_pandas(types_mapper=pd.ArrowDtype)]
        if "a: float" not in str(kind):  # pandas itself widens a float32 in a dict
            forms.append(table.to_pandas())
        for form in forms:
            packed = pack_rows(form, AttributePacker(flatten_lists=True))
            assert [arrives(model, one) for one in packed] == [model(**row) for row in rows]
    assert not warnings()


@pytest.mark.parametrize("value", [np.float32(20.1), np.array(20.1, "float32"), pa.scalar(20.1, pa.float32())])
def test_a_float32_is_its_shortest_decimal(value):
    assert msgspec.msgpack.decode(AttributePacker().pack({"t": value})) == {"t": 20.1}


@pytest.mark.parametrize("value", [*(one for some in LOSSY.values() for one in some), pd.Timestamp(1, tz="UTC")])
def test_a_rounded_value_is_reported_in_a_dict_and_in_a_table(value, warnings):
    for rows in ([{"x": value}], pd.DataFrame({"x": [value]})):
        list(pack_rows(rows, AttributePacker()))
        assert ["arrives rounded" in one for one in warnings()] == [True]


@pytest.mark.parametrize("value", [Decimal("1.000000000000000001"), Decimal("1e-400"), Decimal(1) / 3])
def test_a_decimal_that_would_lose_digits_is_refused(value):
    for rows in ([{"x": value}], pd.DataFrame({"x": [value]})):
        with pytest.raises(RejectedError, match="more digits than a float"):
            list(pack_rows(rows, AttributePacker()))
    with pytest.raises(FilterError, match="more digits than a float"):
        str(F.x > value)


def test_a_whole_decimal_with_more_digits_than_a_float_is_an_integer():
    rows = pa.table({"x": [Decimal("9007199254740993.00"), Decimal("2.00")]})
    arrived = [msgspec.msgpack.decode(one)["x"] for one in pack_rows(rows, AttributePacker())]
    assert list(map(repr, arrived)) == ["9007199254740993", "2.0"]


def test_a_full_publication_with_an_empty_list_is_sent_with_a_warning(warnings):
    packer = AttributePacker(Limits(attributes=2), flatten_lists=True)
    assert msgspec.msgpack.decode(packer.pack({"a": [1, 2], "b": []})) == {"a.0": 1, "a.1": 2}
    assert "has no space" in warnings()[0]


def test_empty_values_that_do_not_fit_the_class_are_ignored():
    inner = make_dataclass("Inner", [("n", int)])
    model = msgspec.defstruct("M", [("n", int, 1), ("inner", inner | None, None)], forbid_unknown_fields=True)
    assert decoder_of(model)({"kittiwake.empty": "inner{},n[],other[],other.x{}"}) == model()


def test_a_time_survives_a_class_that_reads_milliseconds():
    model = pydantic.create_model("M", at=(datetime, ...), __config__={"val_temporal_unit": "milliseconds"})
    assert arrives(model, AttributePacker().pack(model(at=NOW))).at == NOW


@pytest.mark.parametrize("alias", [TypeAliasType, NewType])
def test_an_alias_has_the_shape_of_its_type(alias):
    model = pydantic.create_model("M", xs=(alias("Xs", list[int]), ...))
    assert decoder_of(model)({}).xs == []


def classes_that_call(count):
    """Return classes with the field `v`, each of which calls `count` in another way when it is built."""

    def initialise(self, **fields):
        count(self)
        pydantic.BaseModel.__init__(self, **fields)

    def model(**members):
        return type("Reading", (pydantic.BaseModel,), {"__annotations__": {"v": int}, **members})

    after = {"__post_init__": lambda self: count(self)}
    return [
        make_dataclass("Reading", [("v", int)], namespace=after),
        make_dataclass("Reading", [("v", int)], namespace={"__init__": lambda self, v: setattr(self, "v", count(v))}),
        msgspec.defstruct("Reading", [("v", int)], namespace=after),
        model(__init__=initialise),
        model(model_post_init=lambda self, _: count(self)),
        model(check=pydantic.field_validator("v")(lambda value: count(value))),
        pydantic.create_model("Reading", v=(Annotated[int, pydantic.PlainValidator(count)], ...)),
    ]


@pytest.mark.parametrize("outer", [None, make_dataclass, msgspec.defstruct, "pydantic"])
@pytest.mark.parametrize("number", range(7))
def test_publishing_runs_no_code_of_the_class_again(number, outer):
    calls = []
    kind = classes_that_call(lambda value: calls.append(value) or value)[number]
    reading = kind(v=1)
    if outer == "pydantic" and not issubclass(kind, msgspec.Struct):
        reading = pydantic.create_model("Outer", inner=(kind, ...))(inner=reading)
    elif callable(outer):
        reading = outer("Outer", [("inner", list[kind])])([reading])
    assert len(calls) == 1
    AttributePacker(flatten_lists=True).pack(reading)
    assert len(calls) == 1
