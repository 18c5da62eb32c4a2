"""Edits of the conditions in a configuration file, which a reload or a restart applies."""

import json

import pytest

from actors.tools.lifecycle import reloading
from cluster import connect
from tests.support.brokers.edge import edge_broker, edge_config
from tests.support.conversation import conversation
from tests.support.rules.conditions import HIGH, take


@pytest.mark.full
@conversation
async def test_a_reload_applies_a_severity_and_warns_only_of_a_restart(tmp_path, caplog):
    async def reload(condition):
        (path := tmp_path / "cluster.yaml").write_text(json.dumps({"conditions": {"c": condition}}))
        outcome = await reloading.reload_file(edge_config(tmp_path), str(path))
        assert ("conditions.c" in outcome.applied, outcome.problems) == (True, [])
        return [one for one in caplog.records if one.funcName == "reload_file" and "c has restarted" in one.message]

    async with edge_broker(tmp_path, conditions={"c": HIGH}) as broker, connect(broker.url) as client:
        results = await client.subscribe("condition == 'c'")
        await client.publish({"station": 1, "x": 9})
        await take(results, 1)
        assert not await reload({"filter": HIGH.replace("5", "3"), "severity": "critical"})
        await client.publish({"station": 2, "x": 4})
        (alarm,) = await take(results, 1)
        assert (alarm.what, alarm.per, alarm.attributes["condition_severity"]) == ("entered", 2, "critical")
        assert await reload(f"{HIGH}, line")
        assert (await client.conditions())[0].severity == ""


@pytest.mark.full
@pytest.mark.parametrize(("when", "kept"), [("x > 6 and secret > 0", [1]), ("x > 6", [])])
@conversation
async def test_an_edge_keeps_its_alarms_unless_the_edit_stops_reading_an_attribute(tmp_path, when, kept):
    def edge(when):
        return edge_broker(tmp_path, conditions={"c": HIGH.replace("x > 5", when)}, valid={"forwarded": True})

    async with edge("x > 5 and secret > 0") as broker, connect(broker.url) as client:
        results = await client.subscribe("condition == 'c'")
        await client.publish({"station": 1, "x": 9, "secret": 1})
        await take(results, 1)
    async with edge(when) as broker, connect(broker.url) as client:
        results = await client.subscribe("condition == 'c' and what == 'entered'", initial="valid")
        await client.publish_many({"station": one, "x": x, "secret": 1} for one, x in ((2, 6), (3, 7)))
        assert [one.per for one in await take(results, len(kept) + 1)] == [*kept, 3]
