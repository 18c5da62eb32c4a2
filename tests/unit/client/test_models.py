"""The application's classes are published and decoded, and a notification that does not fit is reported once."""

import copy
import enum
import pickle
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from types import SimpleNamespace
from typing import Any, Literal
from uuid import UUID

import msgspec
import pandas as pd
import polars as pl
import pyarrow as pa
import pydantic
import pytest

from cluster.client.core.attributes import AttributePacker
from cluster.client.core.models import decoder_of
from cluster.client.decoding import Columns
from cluster.errors import DecodeError, RejectedError, SessionError
from cluster.testing import LocalCluster
from cluster.wire.dead_letters import pending_letters
from tests.support.cluster.faults import session_disks
from tests.support.conversation import simulated
from tests.unit.client.blocking_support import blocking_program

Door = enum.Enum("Door", {"OPEN": "open"})


@dataclass
class Count:
    n: int

    def __post_init__(self):
        assert self.n >= 0


class Place(pydantic.BaseModel):
    lat: float = pydantic.Field(alias="gps.lat", le=90)


class Node(msgspec.Struct, tag=True, rename="camel", forbid_unknown_fields=True):
    next_node: Node | None = None
    note: str | msgspec.UnsetType = msgspec.UNSET


FIELDS = {
    "id": (UUID, UUID(int=7)),
    "door": (Door, Door.OPEN),
    "at": (datetime, datetime(2025, 6, 1, 12, 0, 0, 123457, UTC)),
    "expires": (datetime | None, datetime(9999, 1, 1, tzinfo=UTC)),
    "ends": (list[datetime], [datetime.min.replace(tzinfo=UTC), datetime.max.replace(tzinfo=UTC)]),
    "day": (date, date(2025, 6, 1)),
    "opens": (time, time(8, 30)),
    "idle": (timedelta, timedelta(seconds=-1.5)),
    "price": (Decimal, Decimal("20.1")),
    "kind": (Literal["a"], "a"),
    "text": (str | None, "null"),
    "place": (Place, Place(**{"gps.lat": 40.5})),
    "absent": (Count | None, None),
    "counts": (list[Count], [Count(n) for n in range(12)]),
    "pair": (tuple[int, Count], (1, Count(2))),
    "empty": (list[int], []),
    "by_name": (dict[str, float], {"0": 1.0, "pm2.5": 2.0}),
    "pairs": (list[dict[str, Any]], [{"name": "t", "value": 1}]),
    "free": (Any, {"a": [1, {"b": 2}]}),
}
KINDS = {
    "dataclass": make_dataclass,
    "struct": msgspec.defstruct,
    "pydantic": lambda name, fields: pydantic.create_model(name, **{one: (hint, ...) for one, hint in fields}),
    "pydantic dataclass": lambda name, fields: pydantic.dataclasses.dataclass(make_dataclass(name, fields)),
}


def attributes_of(reading):
    return msgspec.msgpack.decode(AttributePacker(flatten_lists=True).pack(reading))


@pytest.mark.parametrize("kind", KINDS)
def test_a_model_survives_the_round_trip(kind):
    model = KINDS[kind]("Reading", [(name, hint) for name, (hint, _) in FIELDS.items()])
    values = {name: value for name, (_, value) in FIELDS.items()}
    attributes = attributes_of(model(**values))
    assert attributes == attributes_of(values)
    assert decoder_of(model)(attributes | {"topic": "a/b", "id.source": "x"}) == model(**values)
    with pytest.raises(DecodeError, match=r"(?s)do not fit Reading: .*gps.lat"):
        decoder_of(model)(attributes | {"place.gps.lat": 91})


@dataclass
class Chain:
    rest: Chain | None


def test_a_nested_model_may_have_no_attributes_or_another_name():
    inner = make_dataclass("Inner", [("tags", list[str])])
    outer = make_dataclass("Outer", [("inner", inner)])
    assert decoder_of(outer)(attributes_of(outer(inner([])))) == outer(inner([]))
    with pytest.raises(DecodeError, match="missing required field `rest`"):
        decoder_of(Chain)({})
    for alias in ("c", pydantic.AliasChoices("b", "c")):
        model = pydantic.create_model("M", count=(Count, pydantic.Field(validation_alias=alias)))
        assert decoder_of(model)({"c.n": 1}).count == Count(1)
    field = (list[int], pydantic.Field(alias="p"))
    by_name = pydantic.create_model("M", power=field, __config__={"populate_by_name": True})
    assert [decoder_of(by_name)(one).power for one in ({"p.0": 1}, {"power.0": 1}, {})] == [[1], [1], []]


@pytest.mark.parametrize("alias", ["serialization_alias", "validation_alias"])
def test_a_one_way_alias_survives_the_round_trip(alias):
    model = pydantic.create_model("M", x=(int, pydantic.Field(0, **{alias: "X"})))
    assert decoder_of(model)(attributes_of(model(x=5, X=5))).x == 5


def test_a_struct_keeps_its_tag_and_its_names():
    attributes = attributes_of(Node(Node()))
    assert attributes == {"type": "Node", "nextNode.type": "Node", "nextNode.nextNode": None}
    assert decoder_of(Node)(attributes) == Node(Node())
    cycle = Node()
    cycle.next_node = cycle
    with pytest.raises(RejectedError, match=r"nested more than|longer than"):
        attributes_of(cycle)


@pytest.mark.parametrize(
    "model", [int, "Count", *(make_dataclass("M", [("a", one)]) for one in (UUID | date, list[pd.Timestamp] | None))]
)
def test_an_unusable_class_is_refused_before_anything_is_read(model):
    with pytest.raises(TypeError):
        decoder_of(model)


@simulated
async def test_a_source_publishes_a_model_and_a_rule_retires_its_key():
    truck = make_dataclass("Truck", [("id", UUID), ("count", Count)])(UUID(int=1), Count(2))
    async with LocalCluster() as cluster, cluster.connect() as client, cluster.connect() as sensor:
        alarms = await client.subscribe(when="count.n > 1", per="id")
        source = await sensor.advertise(id=truck.id, count=truck.count)
        await source.publish(truck)
        found, notification = await anext(alarms.decoded(type(truck)))
        assert (found, notification.what) == (truck, "entered")
        assert await alarms.retire(id=truck.id)


@simulated
async def test_readings_that_do_not_fit_are_counted_and_logged(caplog):
    async with LocalCluster() as cluster, cluster.connect() as client:
        stream = await client.subscribe()
        await client.publish_many([*[{"n": "x"}] * 50, Count(1), {"n": -1}, {}, Count(2)])
        counts = stream.decoded(Count)
        assert (await anext(counts))[0] == Count(1)
        assert [count for count, _ in await counts.take(2)] == [Count(2)]
        assert stream.dropped == client.dropped == {"undecodable": 52}
    assert 10 <= len(caplog.messages) < 52
    assert "do not fit Count: Expected `int`, got `str` - at `$.n`; skipped" in caplog.messages[0]


@pytest.mark.parametrize("manual", [False, True])
@pytest.mark.parametrize("is_blocking", [False, True])
@pytest.mark.parametrize("options", [{}, {"group": "billing", "per": "truck"}], ids=["session", "group"])
def test_a_durable_misfit_is_one_dead_letter_and_a_stop_keeps_the_rest(options, is_blocking, manual):
    def read_until(last):
        found = []
        with program.connect(durable=True, manual_ack=manual) as client, client.subscribe(**options) as stream:
            counts = (stream if is_blocking else stream._stream).decoded(Count)
            while pair := next(counts, None) if is_blocking else program.run(anext(counts, None)):
                found.append(pair[0].n)
                if manual:
                    client.ack(pair[1])
                if pair[0].n == last:
                    client.stop()
        program.work(1)
        return found

    with blocking_program() as program:
        with program.connect(durable=True) as client:
            _stream = client.subscribe(**options)
            client.publish_many(pd.DataFrame({"n": [0, "x", 1, 2, 3], "truck": "a"}))
        assert read_until(1) == [0, 1]
        assert read_until(3) == [2, 3]
        (letter,) = pending_letters(one for disk in session_disks(program.local).values() for one in disk.dead_letters)
        assert "do not fit Count" in str(letter)


@simulated
async def test_a_durable_notification_can_be_pickled():
    async with LocalCluster() as cluster, cluster.connect("lab", durable=True) as client:
        stream = await client.subscribe()
        await client.publish(Count(1))
        original = await anext(stream)
        pickled = pickle.loads(pickle.dumps(original))
        assert (repr(pickled), pickled.position, pickled.decode(Count)) == (repr(original), original.position, Count(1))
        with pytest.raises(SessionError, match="acknowledge the original"):
            await pickled.ack()
        await copy.copy(original).ack()


def test_columns_make_a_table_in_every_library():
    with blocking_program() as program, program.connect() as client:
        stream = client.subscribe()
        program.run(client._client.publish_many([{"t": 20}, {"t": 20.5, "s": "a"}, {}, {"t": 1}, {}]))
        program.work(1)
        columns = program.run(stream._stream.take_columns(2))
        assert [one.sequence for one in columns.notifications] == [1, 2]
        for table in (pa.table(columns), pl.DataFrame(columns).to_arrow(), pa.table(pd.DataFrame(columns))):
            assert table.to_pydict() == {"t": [20.0, 20.5], "s": [None, "a"]}
        assert pickle.loads(pickle.dumps(columns)) == columns
        assert stream.take_columns(1), "a reading without attributes is not the end"
        assert stream.take_columns(1, names=["s", "t"]) == {"s": [None], "t": [1]}
        with pytest.raises(TimeoutError):
            stream.decoded(Count).get(timeout_s=1)
        stream.close()
        assert not stream.take_columns(names=["t"])


def test_a_dict_of_models_may_have_dots_in_its_keys():
    host = make_dataclass("Host", [("load", float, 0)])
    site = make_dataclass("Site", [("hosts", dict[str, host])])
    sent = site({"10.0.0.1": host(0.9), "10.0.0.2": host(0.2), "a": host(1), "load.example": host(2)})
    assert decoder_of(site)(msgspec.msgpack.decode(AttributePacker().pack(sent))) == sent
    unknown_fields = {"hosts.a.load": 1, "hosts.a.disk.load": 2, "hosts.b.disk.free": 3}
    assert decoder_of(site)(unknown_fields) == site({"a": host(1), "b": host()})


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ((20, "off", 20.5), {"t": [20.0, None, 20.5], "t (text)": [None, "off", None]}),
        (("off", 20), {"t": [None, 20], "t (text)": ["off", None]}),
        (("Sol", 7, None, "Retiro"), {"t": ["Sol", None, None, "Retiro"], "t (number)": [None, 7, None, None]}),
        ((1, True, 0), {"t": [1, None, 0], "t (boolean)": [None, True, None]}),
    ],
)
def test_values_of_another_type_get_a_column_of_their_own(values, expected):
    columns = Columns([SimpleNamespace(attributes={"t": one}) for one in values])
    assert pl.DataFrame(columns).to_dict(as_series=False) == pa.table(columns).to_pydict() == expected
    assert list(pd.DataFrame(columns)) == list(expected)


def test_the_column_for_another_type_replaces_no_attribute():
    rows = [{"t": 1}, {"t": "off", "t (text)": "own"}]
    columns = Columns([SimpleNamespace(attributes=one) for one in rows])
    assert columns == {"t": [1, None], "t (text) (text)": [None, "off"], "t (text)": [None, "own"]}
