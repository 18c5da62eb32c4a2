"""An empty list ends an alarm on its elements, however it was published. A missing list does not."""

import json

import msgspec
import pyarrow as pa
import pytest

from cluster.client.core.attributes import AttributePacker
from cluster.client.core.tables import pack_rows
from cluster.payloads.flattening import flattened
from cluster.payloads.reader import PayloadReader
from cluster.payloads.rules import PayloadRule
from cluster.testing import LocalCluster
from tests.support.conversation import simulated
from tests.support.rules.conditions import rest

PACKER = AttributePacker(flatten_lists=True)
SPLITTING = PayloadReader((PayloadRule("#", split=True),))
WAYS_IN = {
    "sdk": lambda one: msgspec.msgpack.decode(PACKER.pack(one)),
    "table": lambda one: msgspec.msgpack.decode(next(pack_rows(pa.Table.from_pylist([one]), PACKER))),
    "mqtt json": lambda one: PayloadReader().attributes("t", json.dumps(one).encode()),
    "mqtt msgpack": lambda one: PayloadReader().attributes("t", msgspec.msgpack.encode(one)),
    "mqtt split": lambda one: SPLITTING.readings("t", json.dumps([one]).encode())[0],
    "http and files": lambda one: flattened(one).found,
}


async def results(rule, readings, way="mqtt json"):
    """Return each result, and the index of the reading that caused it."""
    async with LocalCluster() as cluster, cluster.connect() as client:
        alarms = await client.subscribe(f"exists n then {rule} per all")
        await client.publish_many(WAYS_IN[way]({"n": n, **one}) for n, one in enumerate(readings))
        return [(one.what, one.attributes["n"]) for one in await rest(alarms)]


@pytest.mark.parametrize("way", WAYS_IN)
@simulated
async def test_an_empty_list_ends_the_alarm(way):
    readings = [{"faults": ["hot"]}, {"other": []}, {"faults": []}]
    assert await results("when any(faults) == 'hot'", readings, way) == [("entered", 0), ("left", 2)]


@pytest.mark.parametrize(
    ("rule", "raising", "ending"),
    [
        ("when any(x) not in (1)", {"x": [2]}, {"x": []}),
        ("when any(x) > 1 until all(x) < 1", {"x": [2]}, {"x": []}),
        ("when any(x) > 1 until (any(x) > 1) is not true", {"x": [2]}, {"x": []}),
        ("when how_many(id, any(x) > 1) > 0", {"id": 1, "x": [2]}, {"id": 1, "x": []}),
        ("when any(a.*.x.*) > 1", {"a": [{"x": [2]}]}, {"a": [{"x": []}]}),
        ("when any(a.*.x) > 1", {"a": [{"x": 2}]}, {"a": []}),
        ("when any(`a,%2C`) > 1", {"a,%2C": [2]}, {"a,%2C": []}),
    ],
)
@simulated
async def test_it_ends_every_form_of_alarm(rule, raising, ending):
    assert await results(rule, [raising, raising, ending]) == [("entered", 0), ("left", 2)]


@simulated
async def test_it_starts_no_alarm():
    assert await results("when all(cells) < 3", [{"cells": []}, {"cells": [1]}]) == [("entered", 1)]


@simulated
async def test_an_alarm_that_asks_for_an_unknown_result_still_starts():
    readings = [{"cells": []}, {"cells": [4]}]
    assert await results("when (all(cells) > 3) is not true", readings) == [("entered", 0), ("left", 1)]


def test_a_long_list_does_not_displace_it():
    assert WAYS_IN["mqtt json"]({"wave": [0] * 1000, "faults": []})["kittiwake.empty"] == "faults[]"
